"""Hash a state, so that replicas can be compared. Start with `linear.py`; `digest.py` has the older hash."""

# The tag of rayraft's own classes, and of logged digests that predate `tags.py`, which no client loads.
UNTAGGED = ""
