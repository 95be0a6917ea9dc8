"""The `archive` section: the cost of a continuous archive, and the time to restore from it.

Start with `section.py`. `cost.py` and `replay.py` are separate programs that need no cluster.
"""
