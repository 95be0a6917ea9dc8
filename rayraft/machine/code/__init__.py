"""Ship a user's class to the nodes, store it there, and detect when its code has changed.

Start with `classes.py`, which serializes a class. `modules.py` stores its source, `fingerprint.py` detects edits, and
`migration.py` upgrades the state.
"""

from rayraft.util.lazy import add_lazy_attributes

# Stored pickles look up `Code` here.
add_lazy_attributes(__name__, {"Code": "rayraft.machine.code.fingerprint"})
