"""Move rows between shards: copy, verify, then delete. `rayraft.sharding.resharding` drives the steps.

Start with `state.py`, a shard's record of a move, then read `commands.py`. `pages.py` reads and stores the rows.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
