"""Test an application without Ray, using in-process replicated objects, restarts and a controllable clock.

Start with `sandbox.py`. `node.py` runs the replica, and `plugin.py` provides the pytest fixture.
"""

from rayraft.util.lazy import load_available
from rayraft.util.portability import reject_on_windows

reject_on_windows("rayraft.testing")

from rayraft.testing.sandbox import Sandbox  # noqa: E402

__all__ = ["Sandbox"]
load_available(with_features=True)  # a command must not be the first to import a part of rayraft
