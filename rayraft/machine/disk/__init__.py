"""State on disk: `DiskDict`, and the rows behind all the DiskDicts of one replica.

Start with `disk_dict.py`, then read `tables.py` and `rows.py`. The database is `rayraft.storage.state.state_db`.
"""

from typing import TYPE_CHECKING

from rayraft.util.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
