"""Tests of `rayraft.machine.disk`."""
