"""Observe whether loading a snapshot changes the hash of the object.

A library may rebuild an equal object with other counters, padding or caches. A node that has loaded such a state
differs from the digests in its log and from its peers, although no command is at fault. So a snapshot of such objects
ends with the hash that the object had. A node reads it only once its digest differs.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, BinaryIO

import msgspec

from rayraft.machine.disk.disk_dict import stored_table_of
from rayraft.machine.hashing.content import state_content
from rayraft.machine.hashing.digest import DIGEST_HOOK
from rayraft.machine.hashing.images import ImageFinder
from rayraft.machine.hashing.linear import in_name_order, is_record, linear_digest
from rayraft.machine.hashing.tags import omitted_classes
from rayraft.machine.hashing.unstable import TRUSTED_PACKAGES
from rayraft.machine.pickling.state import object_state


class SavedHash(msgspec.Struct, array_like=True):
    """Follows the object in a snapshot. Version 2.0.0 does not read it."""

    conditions: str  # the class version, the digest tag and the classes that are left out
    digest: bytes


def may_load_differently(classes: Iterable[type]) -> bool:
    """Return whether any of these classes has its own code for saving its instances."""
    return any(str(cls.__module__).partition(".")[0] not in TRUSTED_PACKAGES and not is_record(cls) for cls in classes)


def write_hash(stream: BinaryIO, obj: Any, conditions: str) -> None:
    try:
        digest = _object_digest(obj, conditions)
    except Exception:  # the object's hooks may raise anything, and the snapshot is complete without this
        return
    stream.write(msgspec.msgpack.encode(SavedHash(conditions, digest)))


def changed_hash(stream: BinaryIO, copy: Any, conditions: str) -> bytes | None:
    """Return the hash of the ``copy`` that was just loaded from ``stream``, if the saved object had another.

    Other packages may be the cause as well, because a node that has them may still be compared with the saving one.
    """
    with suppress(msgspec.DecodeError):  # the snapshot has none
        saved = msgspec.msgpack.decode(stream.read(), type=SavedHash)
        is_comparable = _without_packages(saved.conditions) == _without_packages(conditions)
        if is_comparable and (digest := _object_digest(copy, saved.conditions)) != saved.digest:
            return digest
    return None


def _without_packages(conditions: str) -> str:
    return conditions.partition(":")[0]


def _object_digest(obj: Any, conditions: str) -> bytes:
    """Leave out images, so that a replay is still compared in all else (`rayraft.machine.hashing.images`)."""
    images = ImageFinder(omits_images=True)
    state = getattr(type(obj), DIGEST_HOOK, object_state)(obj)
    state = images.comparable_state(obj, in_name_order(state, obj))
    return linear_digest(state, images, _content_without_rows, omitted=omitted_classes(conditions))


def _content_without_rows(value: Any) -> Any:
    """Rows are not loaded, and a copy sees their latest version."""
    return state_content(value) if stored_table_of(value) is None else None
