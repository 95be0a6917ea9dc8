"""Operations on a group: membership changes, rolling restarts, upgrades, backups and repairs.

Start with `group.py`, the node actors that every operation calls. `membership.py`, `scale_and_restart.py`,
`upgrades.py`, `backup.py` and `poison_commands.py` implement the methods of `rayraft.Cluster`.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
