"""The `archive` section, and two programs that need no cluster: `cost.py` and `replay.py`."""
