"""Sharded objects: start, find and manage all shards as a unit.

Start with `cluster.py`. `starting.py`, `upgrading.py` and `resharding.py` execute the plans of `rayraft.sharding`.
"""

from rayraft.formats.stored_names import members_stored_in
from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__, members_stored_in(__name__))
