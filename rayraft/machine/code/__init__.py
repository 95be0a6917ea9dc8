"""Ship a user's class to the nodes, store it there, and detect when its code has changed.

Start with `classes.py`, which serializes a class. `modules.py` stores its source, `fingerprint.py` detects edits, and
`migration.py` upgrades the state.
"""

from typing import TYPE_CHECKING

from rayraft.util.lazy import lazy_attributes

if not TYPE_CHECKING:  # stored pickles look up `Code` here
    __getattr__, __dir__ = lazy_attributes(__name__, {"Code": "rayraft.machine.code.fingerprint"})
