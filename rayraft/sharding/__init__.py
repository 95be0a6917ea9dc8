"""The client side of sharding: one object partitioned by key across many groups.

Start with `handle.py`, which splits a call among shards, and `router.py`, which finds the shard of a key.
`startup.py`, `upgrading.py` and `resharding.py` plan the operations on a whole object. `redirect.py` lets the handles
of an unsharded group follow it when it is sharded.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
