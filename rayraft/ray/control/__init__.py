"""The supervisor, which replaces lost nodes. `policy.py` decides, and `reconcile.py` observes and acts."""
