"""Test an application without Ray: replicated objects in this process, with restarts and a clock that can advance."""

from rayraft.testing.sandbox import Sandbox

__all__ = ["Sandbox"]
