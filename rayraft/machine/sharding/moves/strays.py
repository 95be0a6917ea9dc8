"""The rows that a reshard must treat specially: those of stray writes, and those that ``__init__`` has created.

A stray write stores a row under another key than those that route its command. A move would take that row to the shard
of its own key, where the command could not reach it. A shard refuses such a write unless it owns every key or
replays an old entry. It then records the first one, which makes `reshard` refuse.
"""

import reprlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, NamedTuple

from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.hashing.content import state_content
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.hashing.enums import enum_by_name
from rayraft.machine.sharding.by_key import declared_attributes
from rayraft.machine.sharding.moves.partitions import KEY_VALUE_DATA, containers_of
from rayraft.machine.sharding.routes import Route
from rayraft.machine.sharding.shard import Shard

MAX_INITIAL_ROWS = 10_000
KEY_ADVICE = (
    'Start the row\'s key with the routing key, as in (user, 7) or "{user}/7", or list every key that the command '
    "writes with keys="
)
_KEY_TYPES = (str, bytes, int)


class StrayWrite(NamedTuple):
    """Snapshots store it as a plain tuple."""

    method: str
    route: tuple[str, ...]  # the parameters that routed the method
    attribute: str
    key: Any  # the row's, or its repr if it is of an arbitrary type
    description: str


def route_parameters(route: Route | None) -> tuple[str, ...]:
    return () if route is None else (route.key, *route.keys, route.prefix)


def describe_access(obj: Any, method: str, keys: list[Any] | None, verb: str, attribute: str, key: Any) -> str:
    """Old entries raise errors with this text, so it must not change."""
    routed = f" for the key {', '.join(map(reprlib.repr, keys[:3]))}" if keys else ""
    return f"{type(obj).__name__}.{method}{routed} {verb} {attribute}[{reprlib.repr(key)}]"


def record_stray_write(
    shard: Shard, obj: Any, method: str, route: Route | None, keys: list[Any] | None, attribute: str, key: Any
) -> None:
    """Record a write unless the shard already has one."""
    if shard.stray_write is None:
        stored = key if _is_plain(key) else reprlib.repr(key)
        description = describe_access(obj, method, keys, "wrote", attribute, key)
        shard.stray_write = tuple(StrayWrite(method, route_parameters(route), attribute, stored, description))


def _is_plain(key: Any) -> bool:
    return all(map(_is_plain, key)) if type(key) is tuple else key is None or type(key) in (*_KEY_TYPES, float)


def initial_row_digests(obj: Any) -> list[bytes]:
    """Identify the rows that ``__init__`` has created. Every shard starts with them."""
    digests: list[bytes] = []
    with suppress(Exception):  # `reshard` reports invalid attributes, and rows that are missing here
        for name, container in containers_of(obj).items():
            digests.extend(row_digest(name, container, key) for key in islice(container, MAX_INITIAL_ROWS))
    return digests


def row_digest(name: str, container: Any, key: Any, stand_in: Callable[[Any], Any] = state_content) -> bytes:
    return digest_of((name, key, b"" if isinstance(container, set) else digest_of(container[key], stand_in)), stand_in)


def is_initial_row(name: str, container: Any, key: Any, initial: set[bytes]) -> bool:
    """Return whether a row is among the `initial_row_digests`, which an earlier version may have stored."""
    stand_ins = state_content, lambda value: state_content(enum_by_name(value))
    return any(row_digest(name, container, key, each) in initial for each in stand_ins)


def is_resolved(stray: StrayWrite, obj: Any, routes: Mapping[str, Route]) -> bool:
    """Return whether an upgrade has addressed a stray write: its row is gone, or its method is routed differently."""
    container = getattr(obj, stray.attribute, None)
    is_partitioned = stray.attribute in (KEY_VALUE_DATA, *declared_attributes(type(obj)))
    has_row = is_partitioned and isinstance(container, (dict, set, DiskDict)) and stray.key in container
    return not has_row or route_parameters(routes.get(stray.method)) != stray.route
