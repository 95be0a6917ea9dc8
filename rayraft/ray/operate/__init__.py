"""Operations on a group: membership changes, rolling restarts, upgrades, backups and repairs.

Start with `group.py`, the node actors that every operation calls. `members.py`, `rolling.py`, `upgrades.py`,
`backup.py` and `repairing.py` implement the methods of `rayraft.Cluster`.
"""

from typing import TYPE_CHECKING

from rayraft.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
