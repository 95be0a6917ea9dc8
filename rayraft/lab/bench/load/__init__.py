"""Load generation: what to send (`definition.py`, YCSB), how to send it (`run.py`, `loops.py`), and verification."""
