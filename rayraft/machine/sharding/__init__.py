"""The replicated side of sharding: the internal commands that each shard applies.

Start with `commands.py`. The names in `rayraft.machine.shards`, `routes`, `routing_table` and `parting` are pickled, so
those modules stay outside this package.
"""

from typing import TYPE_CHECKING

from rayraft.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
