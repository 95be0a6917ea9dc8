"""Detect and contain wrong disks, diverged replicas and poison commands. Start with `health.py`."""
