"""Sharded objects: start, find and manage all shards as a unit.

Start with `cluster.py`. `resharding.py` changes the number of shards, and `rayraft.spread` routes the calls.
"""

from typing import TYPE_CHECKING

from rayraft.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
