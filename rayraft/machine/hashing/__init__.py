"""Hash a state, so that replicas can be compared. Start with `digest.py`."""
