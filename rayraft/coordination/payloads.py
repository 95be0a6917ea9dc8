"""Seals users' values so that the coordinator never unpickles them, and decodes those in a listing one by one."""

import logging
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from itertools import product
from typing import Any

from rayraft.client.handle import Handle
from rayraft.client.waiting import LazyCall, WaitGenerator
from rayraft.coordination.coordinator_check import check_coordinator
from rayraft.errors import Unreadable
from rayraft.formats.stored_names import hashing_as_older_worker
from rayraft.machine.calls import unwrap_result
from rayraft.machine.code.former_names import former_names
from rayraft.machine.code.modules import MAIN_MODULE
from rayraft.machine.coordination.part_keys import SEALED_PART, class_name, part_key
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.pickling.arguments import seal_argument

log = logging.getLogger("rayraft")


@dataclass(frozen=True)
class UnreadableValue:
    """Replaces a listed value that this process cannot unpickle. As a part's ID, it can be retried or canceled."""

    key: Hashable
    reason: str = field(compare=False)

    def __repr__(self) -> str:
        return f"<unreadable: {self.reason}>" if self.key is None else f"unreadable-{digest_of(self.key).hex()[:16]}"


def seal_payload(method: str, value: Any) -> Any:
    """Return a value in the form that nodes store without its class. The reply that contains it unseals it."""
    return seal_argument(method, 0, value, {0: False})


def seal_ids(method: str, place: str, ids: Iterable[Any]) -> list[Any]:
    """Return job IDs or parts in the form that the coordinator compares without their classes."""

    def seal(each: Any) -> Any:
        if type(each) is UnreadableValue:
            return each.key
        classes: dict[type, tuple[str, str]] = {}
        key = part_key(each, lambda kind: classes.setdefault(kind, class_name(kind)))
        if key is each or not place.startswith("progress/"):
            return key
        return SEALED_PART, key, seal_payload(method, each), *_former_keys(each, key, [*classes])

    return [seal(each) for each in ids]


def _former_keys(part: Any, key: Hashable, classes: list[type]) -> list[Hashable]:
    """Return the keys that a part had before any of its classes were renamed, or in an older pool worker."""
    _, *namings = product(*([class_name(kind), *former_names([kind])] for kind in classes))
    keys = [part_key(part, dict(zip(classes, names, strict=True)).__getitem__) for names in namings]
    if any(kind.__module__ == MAIN_MODULE for kind in classes):
        with hashing_as_older_worker():
            older = part_key(part)
        if older != key:  # it contains a digest
            keys.append(older)
    return keys


def decode_value(coordinator: Handle, frozen: Any, key: Hashable = None) -> Any:
    """Return a value that the coordinator has kept pickled, or an `UnreadableValue`."""
    try:
        return unwrap_result(frozen)
    except Unreadable as error:
        return UnreadableValue(key, str(error))


def list_failures(
    coordinator: Handle, prefix: str, limit: int, *, values: bool = True
) -> WaitGenerator[dict[str, list[list[Any]]]]:
    """Return `Coordinator.failed`, with an `UnreadableValue` for each value that cannot be unpickled."""
    listing = yield LazyCall(check_coordinator(coordinator).sealed_failures, prefix, limit, values)
    return {
        place: [
            [decode_value(coordinator, id, key), decode_value(coordinator, value), *rest]
            for key, id, value, *rest in rows
        ]
        for place, rows in listing.items()
    }


def read_overview(coordinator: Handle) -> dict[str, dict[str, Any]]:
    """Return `Coordinator.overview`, with an `UnreadableValue` for each leader's value that cannot be unpickled."""
    overview: dict[str, dict[str, Any]] = check_coordinator(coordinator).sealed_overview()
    for summary in overview.values():
        for holder in summary.get("holding", ()):
            holder["value"] = decode_value(coordinator, holder["value"])
    return overview


def warn_of_unreadable_job(source: str, error: Unreadable) -> None:
    log.warning("a job of %r failed because this process cannot unpickle it: %s", source, error)
