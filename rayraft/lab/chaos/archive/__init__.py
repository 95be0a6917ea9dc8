"""Chaos testing of the archive: destroy the whole cluster and its disks under load, restore, and check the result.

Start with `run.py`. `driver.py` is the program of each cluster, and `check.py` checks each restore.
"""
