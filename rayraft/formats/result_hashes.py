"""How results are hashed in the checksums of entries before `RECOVERY_RULES`."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from rayraft.machine.hashing.digest import digest_of
from rayraft.util.plain_trees import PLAIN_TYPES

_MAX_ITEMS_HASHED_SEPARATELY = 1000


def legacy_comparable_bytes(result: Any, content: Callable[[Any], Any]) -> bytes:
    """Return bytes that are equal for equal results."""
    kind = type(result)
    if kind not in (list, tuple, dict) or len(result) > _MAX_ITEMS_HASHED_SEPARATELY:
        return digest_of(result, content)
    items = result.items() if kind is dict else result
    return b"".join([_comparable_item(item, content) for item in items])


def _comparable_item(item: Any, content: Callable[[Any], Any]) -> bytes:
    if type(item) in PLAIN_TYPES or (type(item) is tuple and PLAIN_TYPES.issuperset(map(type, item))):
        with suppress(OverflowError, UnicodeEncodeError, msgspec.EncodeError):
            return msgspec.msgpack.encode(item)
    return digest_of(item, content)
