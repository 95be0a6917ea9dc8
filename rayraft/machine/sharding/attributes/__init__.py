"""The attributes that are not partitioned by key: what a new shard starts with, and what a removed one hands over.

Start with `changes.py`, which finds those that the class's hooks must name, then read `commands.py`. `reloading.py`
rebuilds indexes and caches, and `trimming.py` drops the other shards' initial rows.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
