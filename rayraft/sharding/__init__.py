"""The client side of sharding: one object partitioned by key across many groups.

Start with `handle.py`, which splits a call among shards, and `router.py`, which finds the shard of a key.
`resharding.py` plans a change in the number of shards, and `upgrading.py` a change of class.
"""

from typing import TYPE_CHECKING

from rayraft.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
