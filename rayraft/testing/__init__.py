"""Test an application without Ray, using in-process replicated objects, restarts and a controllable clock."""

from rayraft.lazy import load_everything
from rayraft.testing.sandbox import Sandbox

__all__ = ["Sandbox"]
load_everything()  # as on a node
