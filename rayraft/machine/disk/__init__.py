"""State on disk: `DiskDict`, and the rows behind all the DiskDicts of one replica.

Start with `disk_dict.py`, then read `tables.py` and `rows.py`. The database is `rayraft.storage.state.state_db`.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
