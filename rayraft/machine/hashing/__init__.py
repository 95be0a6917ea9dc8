"""Hash a state, so that replicas can be compared. Start with `linear.py`; `digest.py` has the older hash."""
