"""Ship a user's class to the nodes, store it there, and detect when its code has changed.

Start with `classes.py`, which serializes a class. `modules.py` stores its source, `fingerprint.py` detects edits, and
`migration.py` upgrades the state.
"""

from rayraft.formats.stored_names import members_stored_in
from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__, members_stored_in(__name__))
