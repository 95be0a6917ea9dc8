"""The state machine behind `rayraft.Lock`, `rayraft.Queue` and others. Its source is stored with users' data.

Start with `coordinator.py`, which has the commands and queries, and `places.py`, the base class of the primitives.

A group runs its stored copy until its class is upgraded, so this code must load every earlier state. Keep the names of
the methods that logs and timers call, and the order of stored fields. A class that is renamed needs `renamed_from`,
because the `__getstate__` of a subclass may have pickled its instances.
"""
