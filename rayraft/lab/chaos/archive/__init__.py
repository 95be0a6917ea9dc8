"""Chaos testing of the archive: destroy the whole cluster and its disks under load, restore, and check the result."""
