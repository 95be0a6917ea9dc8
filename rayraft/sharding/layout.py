"""Where the shards of an object live: their group names, data directories and archive URLs."""

import re
from dataclasses import dataclass
from functools import lru_cache

from rayraft.errors import BadConfiguration
from rayraft.machine.sharding.routing_table import decode_table
from rayraft.machine.sharding.shard import Shard

SHARD_DIRECTORY_PREFIX = "shard-"  # followed by the shard number, below an object's data_dir and archive URL
_GROUP_NAME_PATTERN = re.compile(r"[A-Za-z0-9_.-]{1,100}")


def check_group_name(name: str, *, of_shard: bool = False) -> None:
    """Raise BadConfiguration unless ``name`` is a valid group name.

    With ``of_shard``, also accept a shard name: the object's name, ``#`` and a number.
    """
    whole = name.partition("#")[0] if isinstance(name, str) and of_shard else name
    if not isinstance(whole, str) or not _GROUP_NAME_PATTERN.fullmatch(whole):
        raise BadConfiguration(f"a group name must be 1 to 100 letters, digits, '_', '.' or '-', not {name!r}")


def shard_name(name: str, number: int) -> str:
    """Return the group name of a shard of the object ``name``. User-chosen names cannot contain ``#``."""
    return f"{name}#{number}"


def is_shard(group: str) -> bool:
    """Return whether the name has a shard number. The first shard in the root layout (`ShardLayout`) has none."""
    return "#" in group


def object_name_of(group: str) -> str:
    """Return the name of the object that a group belongs to."""
    return group.partition("#")[0]


def shard_number_of(group: str) -> int:
    """Return the shard number in a group name, or 0 for an unsharded object."""
    return int(group.partition("#")[2] or 0)


@dataclass(frozen=True, slots=True)
class ShardLayout:
    """Maps shard numbers to names and locations. Shard n of ``kv`` is the group ``kv#n``, stored in ``shard-n``.

    An object that was started without ``shards`` has the root layout. Its shard 0 is the original group, which keeps
    the object's own name, ``data_dir`` and archive URL, so sharding it renames and moves nothing.
    """

    name: str  # the object's
    is_root: bool = False

    @classmethod
    def of_first_shard(cls, group: str) -> ShardLayout:
        """Return the layout of the object whose shard 0, or only group, is named ``group``."""
        name, separator, _ = group.partition("#")
        return cls(name, is_root=not separator)

    def group(self, number: int) -> str:
        """Return the group name of a shard."""
        return self.name if self._is_at_root(number) else f"{self.name}#{number}"

    def location(self, base: str, number: int) -> str:
        """Return a shard's data directory or archive URL, given the object's."""
        return base if self._is_at_root(number) else f"{base}/{SHARD_DIRECTORY_PREFIX}{number}"

    def base(self, location: str, number: int = 0) -> str:
        """Return the object's data directory or archive URL, given a shard's. The inverse of `location`."""
        return location if self._is_at_root(number) else location.rpartition("/")[0]

    def _is_at_root(self, number: int) -> bool:
        return self.is_root and number == 0


def known_shard_count(shard: Shard) -> int:
    """Return the number of shards, including those being added or removed. Only the first knows; others return 1."""
    if shard.table:
        return _shard_count_in(shard.table)
    return 1 if shard.number else max(1, shard.initial_shard_count)


@lru_cache(maxsize=1)
def _shard_count_in(stored: bytes) -> int:
    table = decode_table(stored)
    return max(table.groups, len(table.joined))
