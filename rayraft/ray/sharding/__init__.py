"""Sharded objects: start, find and manage all shards as a unit.

Start with `cluster.py`. `starting.py`, `upgrading.py` and `resharding.py` execute the plans of `rayraft.sharding`.
"""

from rayraft.util.lazy import add_lazy_attributes

# Stored pickles look up these names here (`rayraft.versions.pickled_as`).
_PICKLED_NAMES = dict.fromkeys(("ShardedCluster", "_connect_group"), f"{__name__}.cluster")

add_lazy_attributes(__name__, _PICKLED_NAMES)
