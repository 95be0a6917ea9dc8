"""A node's persistent data: its log, snapshots, identity and state on disk, and the backup format.

Start with `protocol.py`, the interface that a replica uses. `log/rocks_store.py` implements the log,
`snapshot/file_store.py` stores snapshots, and `memory.py` has in-memory stores for tests.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
