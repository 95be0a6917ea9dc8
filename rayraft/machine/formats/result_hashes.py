"""How results are hashed in the checksums of entries without ``hashes_linearly``."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec
from xxhash import xxh3_128

from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.hashing.columns import encode_plain, hash_chunk
from rayraft.machine.hashing.digest import Scheme, digest_of
from rayraft.machine.wire.requests import RESULT_CHUNK_RULES
from rayraft.util.plain_trees import PLAIN_TYPES

_MAX_ITEMS_HASHED_SEPARATELY = 1000
_MAX_PLAIN_ITEMS, _MAX_PLAIN_BYTES = 200_000, 4 << 20
_SCHEME = Scheme(xxh3_128, min_chunked_list=8)


def older_comparable_bytes(result: Any, content: Callable[[Any], Any]) -> bytes:
    """Return bytes that are equal for equal results."""
    if not APPLY_CONTEXT.entry_predates(RESULT_CHUNK_RULES):
        encoded = encode_plain(result, _MAX_PLAIN_ITEMS, _MAX_PLAIN_BYTES)
        return digest_of(result, content, hash_chunk, _SCHEME) if encoded is None else encoded[0]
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
