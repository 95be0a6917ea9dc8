"""Emulated machines with their own networks and disks, in Linux namespaces. Start with `machines.py`."""
