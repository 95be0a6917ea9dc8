"""Snapshots on disk. `file_store.py` keeps them, and `inbox.py` receives those that a leader sends."""
