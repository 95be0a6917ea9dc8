"""Trim a shard: drop its copies of the other shards' initial rows.

Every shard runs the constructor, and every migration, so each gets all the rows that those create.
"""

from collections.abc import Callable, Iterator, Sized
from contextlib import suppress
from functools import cache, partial
from itertools import islice
from numbers import Number
from typing import Any, Final

from rayraft.errors import BadCall
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.code.layout import set_attribute
from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.instance import Instance
from rayraft.machine.pickling.by_value import dumps_without_source
from rayraft.machine.pickling.unpickling import loads_call
from rayraft.machine.sharding.attributes.changes import SPLIT_HOOK
from rayraft.machine.sharding.attributes.initial import InitialValues
from rayraft.machine.sharding.by_key import declared_attributes
from rayraft.machine.sharding.moves.commands import Mover
from rayraft.machine.sharding.moves.partitions import KEY_VALUE_DATA, NO_SLOT, delete_rows, is_key_value, slot_for_row
from rayraft.machine.sharding.moves.strays import MAX_INITIAL_ROWS, is_initial_row, row_digest
from rayraft.machine.wire.requests import TRIMMING_RULES

# Queries.
READ_PARTS: Final = "__rayraft_read_parts__"
FIND_COPIES: Final = "__rayraft_find_copies__"
FIND_ORIGINALS: Final = "__rayraft_find_originals__"
# Commands. Logs contain these names.
TRIM_NEW_SHARD: Final = "__rayraft_trim_new_shard__"
DROP_COPIES: Final = "__rayraft_drop_copies__"
_CONTAINERS: Final = (dict, set, DiskDict)


class Trimmer:
    """A *part* is an attribute that the split hook resets to zero or to an empty container, so shards add up.

    A row is named by its pickled attribute and key.

    1. Once an object has served calls, a row is dropped only if it equals its initial value when the command runs.
    2. Constructors and the split hook run only in queries, so no command's outcome depends on them.
    """

    def __init__(self, instance: Instance, mover: Mover) -> None:
        self._instance, self._mover = instance, mover
        self.queries: dict[str, Callable[..., Any]] = {
            READ_PARTS: lambda: dumps_without_source(self._parts()),
            FIND_COPIES: self.find_copies,
            FIND_ORIGINALS: self.find_originals,
        }
        self.commands: dict[str, Callable[..., Any]] = {TRIM_NEW_SHARD: self.trim_new, DROP_COPIES: self.drop_copies}

    def trim_new(self, parts: bytes) -> None:
        """Divide the rows of a new object by key. What has no key in `READ_PARTS` stays in the first shard."""
        _require_current_nodes()
        shard, obj = self._instance.services.shard, self._instance.obj
        if shard.trimmed_version is not None:
            return
        values = self._load(parts)
        containers = self._containers(values)
        dropped = {}
        for name, container in containers.items():
            drops_keyless = name in values and shard.number > 0
            dropped[name] = [
                key for key in container if self._is_foreign(key) or (drops_keyless and slot_for_row(key) == NO_SLOT)
            ]
        reset = [name for name in values if name not in containers and shard.number > 0]
        for name in reset:
            set_attribute(obj, name, values[name])
        self._drop(dropped)

    def find_copies(self, again: bool) -> tuple[int, list[tuple[bytes, bytes, bool]]] | None:
        """Return the class version, and each unchanged copy with its digest and whether every shard began with it.

        Return None if there is nothing to do, which includes a shard that is trimmed already, unless asked ``again``.
        """
        instance, shard = self._instance, self._instance.services.shard
        is_done = shard.trimmed_version == instance.version and not again
        if is_done or instance.is_built_in or shard.owns_every_key:
            return None
        is_first = shard.trimmed_version is None
        # In any other shard, commands may have filled an empty part with what only looks like an initial row.
        has_initial_parts = is_first and not shard.last_move and shard.number < shard.initial_shard_count
        first_digests = cache(lambda: set(instance.initial_rows() if is_first else ()))
        scratch = cache(partial(InitialValues, instance))  # most classes have no copies, and skip the constructor

        def initial_containers(name: str) -> Iterator[Any]:
            found = (getattr(each, name, None) for each in scratch().objects)
            return (each for each in found if isinstance(each, _CONTAINERS))

        copies = []
        for name, container in self._containers(self._parts() if has_initial_parts else {}).items():
            keys = set(islice(container, MAX_INITIAL_ROWS))
            if len(container) > MAX_INITIAL_ROWS:  # spares a pass over a large table
                keys.update(key for each in initial_containers(name) for key in each if key in container)
            for key in filter(self._is_foreign, keys):
                digest = row_digest(name, container, key)
                is_certain = is_initial_row(name, container, key, first_digests())
                initial = (row_digest(name, each, key) for each in initial_containers(name) if key in each)
                if is_certain or digest in initial:
                    copies.append((dumps_without_source((name, key)), digest, is_certain))
        return instance.version, copies

    def find_originals(self, rows: list[bytes]) -> list[bytes]:
        """Return those of ``rows`` that this shard owns and has."""
        found = []
        for row in rows:
            name, key = self._load(row)
            if not self._is_foreign(key) and key in getattr(self._instance.obj, name, ()):
                found.append(row)
        return found

    def drop_copies(self, version: int, copies: list[tuple[bytes, bytes]]) -> None:
        """Drop the rows from `find_copies` that still have these digests."""
        _require_current_nodes()
        if version != self._instance.version:
            return
        dropped: dict[str, list[Any]] = {}
        for row, digest in copies:
            name, key = self._load(row)
            container = getattr(self._instance.obj, name)
            if self._is_foreign(key) and key in container and row_digest(name, container, key) == digest:
                dropped.setdefault(name, []).append(key)
        self._drop(dropped)

    def _drop(self, keys: dict[str, list[Any]]) -> None:
        instance = self._instance
        for name, each in keys.items():
            delete_rows(instance.obj, name, each)
        instance.services.shard.trimmed_version = instance.version
        instance.services.initial_rows = None
        if any(keys.values()):
            self._mover.try_reload(has_changed=True)

    def _parts(self) -> dict[str, Any]:
        """Return the parts, with the values that the split hook gives them."""
        obj = self._instance.obj
        with suppress(Exception):  # the hook is optional, and `reshard` reports one that fails
            given = getattr(obj, SPLIT_HOOK)()
            return {
                name: None if isinstance(value, DiskDict) else value
                for name, value in given.items()
                if hasattr(obj, name) and _is_nothing(value) and not _is_nothing(getattr(obj, name))
            }
        return {}

    def _containers(self, parts: dict[str, Any]) -> dict[str, Any]:
        obj = self._instance.obj
        names = (KEY_VALUE_DATA,) * is_key_value(obj) + declared_attributes(type(obj)) + tuple(parts)
        return {name: each for name in names if isinstance(each := getattr(obj, name, None), _CONTAINERS)}

    def _is_foreign(self, key: Any) -> bool:
        shard, slot = self._instance.services.shard, slot_for_row(key)
        return slot != NO_SLOT and not shard.serves(slot) and not shard.is_moving(slot)

    def _load(self, data: bytes) -> Any:
        return loads_call(data, self._instance.loaded_class.names)


def _is_nothing(value: Any) -> bool:
    return len(value) == 0 if isinstance(value, Sized) else isinstance(value, Number) and not value


def _require_current_nodes() -> None:
    if APPLY_CONTEXT.predates(TRIMMING_RULES):  # an old log must replay with the same refusal
        raise BadCall("this command needs a version of rayraft newer than 2.0.0 on every node")
