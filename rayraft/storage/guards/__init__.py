"""The records that tell a node's own, current disk from a foreign, old or cloned one. Start with `identity.py`."""
