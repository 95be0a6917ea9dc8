"""The Raft log on disk. `rocks_store.py` implements it, and the other modules open, check and repair its files."""
