"""The replicated side of sharding: the internal commands that each shard applies.

Start with `shard.py`, the slots that a shard owns, then read `commands.py`. `routes.py` maps a call to its slots.
"""

from typing import TYPE_CHECKING

from rayraft.util.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
