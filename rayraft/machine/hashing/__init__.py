"""Hash a state, so that replicas can be compared. Start with `linear.py`; `digest.py` has the older hash."""

# The tag of rayraft's own classes, and of logged digests that predate `tags.py`, which no client loads.
UNTAGGED = ""
FOREIGN_ROWS = "+foreign-rows"  # the suffix of a tag if stored rows were hashed under another tag
