"""Move rows between shards: copy, verify, then delete. `rayraft.sharding.resharding` drives the steps.

Start with `state.py`, a shard's record of a move, then read `commands.py`. `pages.py` reads and stores the rows.
"""

from typing import TYPE_CHECKING

from rayraft.util.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
