"""The continuous archive: a group's log and snapshots in object storage. Nothing here depends on Ray.

Start with `records.py`, which defines the format. `upload/writer.py` uploads, `restoring.py` restores,
`upload/retention.py` deletes, and `bucket.py` is the interface to the stores.
"""

from typing import TYPE_CHECKING

from rayraft.util.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
