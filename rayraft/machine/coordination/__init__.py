"""The state machine behind `rayraft.Lock`, `rayraft.Queue` and others. Its source is stored with users' data.

Start with `coordinator.py`, which has the commands and queries, and `places.py`, the base class of the primitives. Any
change other than a docstring or comment is a class upgrade.
"""
