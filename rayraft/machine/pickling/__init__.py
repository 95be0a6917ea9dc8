"""Pickle and unpickle users' states and arguments. `recursion.py` writes pickles, and `unpickling.py` loads them."""
