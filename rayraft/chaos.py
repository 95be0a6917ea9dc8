"""Aliases for the `rayraft.lab.chaos` modules, which users' tests may import from here."""

import sys

from rayraft.lab.chaos import damage, group
from rayraft.lab.chaos.testbed import disks, machines

for _module in (damage, disks, group, machines):
    sys.modules[_module.__name__.replace(".lab.", ".")] = _module
