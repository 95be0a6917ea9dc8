"""Tests that users wrote with simulated machines import these modules here. They live in `rayraft.lab.chaos`."""

import sys

from rayraft.lab.chaos import damage, disks, group, machines

for _module in (damage, disks, group, machines):
    sys.modules[_module.__name__.replace(".lab.", ".")] = _module
