"""Check what a move would leave behind or split: before a reshard, and again once each move's rows are frozen."""

import time
from collections.abc import Collection, Iterator, Mapping, Set
from contextlib import contextmanager
from typing import Any, Final

from rayraft.errors import BadCall, BadConfiguration, ClassNotLoadable
from rayraft.machine.instance import Instance
from rayraft.machine.sharding.attributes.changes import AttributeChanges
from rayraft.machine.sharding.moves.commands import Inspection
from rayraft.machine.sharding.moves.sharing import SharingSearch, keys_from, rows_in_memory

SLOW_INSPECTION_SECONDS: Final = 0.1  # of CPU time; twice as long as a move should take


class ShardInspector:
    """Implements the `Inspector` of a `Mover`. Only queries use it."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._initial_digests: dict[str, set[bytes]] = {}
        self._digested_class = instance.last_upgrade

    def changes(self) -> AttributeChanges:
        if self._digested_class is not self._instance.last_upgrade:
            self._digested_class = self._instance.last_upgrade
            self._initial_digests = {}
        return AttributeChanges(self._instance, self._initial_digests)

    def may_share(self) -> bool:
        """The built-in stores never change a value in place."""
        return not self._instance.is_built_in and any(rows_in_memory(self._instance.obj).values())

    def search_for_sharing(self, slots: list[int], position: int) -> tuple[str, int]:
        """Search the rows from ``position`` on. Return why ``slots`` cannot move, and the next position or 0."""
        with naming_errors(self._instance, "read"):
            moving = set(slots)
            keys, following = keys_from(self._instance.obj, position, moving)
            search = SharingSearch(self._instance.obj, moving, lambda: self.changes().saved)
            obstacle = search.obstacle(keys)
        return obstacle, 0 if search.is_complete else following

    def inspect_departure(self, slots: Set[int], keys: Mapping[str, Collection[Any]]) -> Inspection:
        begun = time.thread_time()
        with naming_errors(self._instance, "read"):
            changes = self.changes()
            has_unnamed = bool(changes.unnamed())
            fixed_seconds = time.thread_time() - begun
            search = SharingSearch(self._instance.obj, slots, lambda: changes.saved)
            if self.may_share() and (obstacle := search.obstacle(keys)):
                raise BadCall(obstacle)
        if search.is_complete:
            fixed_seconds = time.thread_time() - begun
        return Inspection(has_unnamed, is_slow=fixed_seconds > SLOW_INSPECTION_SECONDS)


@contextmanager
def naming_errors(instance: Instance, action: str) -> Iterator[None]:
    try:
        yield
    except BadCall, BadConfiguration, ClassNotLoadable:
        raise
    except Exception as error:
        raise BadCall(
            f"the attributes of a {instance.cls.__name__} cannot be {action} "
            f"({type(error).__name__}: {error}). Nothing was lost. Upgrade to a fixed class, then reshard again"
        ) from None
