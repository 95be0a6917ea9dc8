"""The continuous archive: a group's log and snapshots in object storage. Nothing here depends on Ray.

Start with `records.py`, which defines the format. `upload/writer.py` uploads, `restoring.py` restores,
`upload/retention.py` deletes, and `bucket.py` is the interface to the stores.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
