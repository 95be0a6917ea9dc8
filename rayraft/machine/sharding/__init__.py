"""The replicated side of sharding: the internal commands that each shard applies.

Start with `shard.py`, the slots that a shard owns, then read `commands.py`. `routes.py` maps a call to its slots.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
