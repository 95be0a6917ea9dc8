"""The client side of sharding: one object partitioned by key across many groups.

Start with `handle.py`, which splits a call among shards, and `router.py`, which finds the shard of a key.
`startup.py`, `upgrading.py` and `resharding.py` plan the operations on a whole object. `redirect.py` lets the handles
of an unsharded group follow it when it is sharded.
"""

from typing import TYPE_CHECKING

from rayraft.util.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
