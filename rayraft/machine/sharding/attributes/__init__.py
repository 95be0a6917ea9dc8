"""The attributes that are not partitioned by key: what a new shard starts with, and what a removed one hands over.

Start with `roles.py`, which tells settings from per-shard state, then read `commands.py`. `reloading.py` rebuilds
the indexes and caches that `derived.py` finds.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
