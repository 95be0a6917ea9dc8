"""Encode messages and requests as Ray call arguments, and define the protocol versions."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from rayraft.errors import WrongVersion
from rayraft.raft.types import AnyMessage

# The newest protocol version that this release supports, and the oldest that it is compatible with. Raise the oldest
# whenever nodes of two versions could disagree on the meaning of a message or the effect of a command. If clients
# are affected, also raise `rayraft.gateway.handshake.PARTY`.
PROTOCOL_VERSION = 12
ARCHIVE_PROTOCOL = 11  # the first version whose nodes can archive
MOVE_PROTOCOL = 12  # the first version whose nodes verify a move between shards
OLDEST_PROTOCOL = 10
# Ray inlines arguments smaller than 100 KiB. Larger ones go through the object store.
MAX_INLINE_BYTES = 96 << 10

encode_messages: Callable[[Sequence[AnyMessage]], bytes] = msgspec.msgpack.Encoder().encode
decode_messages: Callable[[bytes], list[AnyMessage]] = msgspec.msgpack.Decoder(list[AnyMessage]).decode


def check_version(group: str, newest: int, oldest: int, machine: str = "") -> None:
    """Raise WrongVersion if this version is incompatible with protocols ``oldest`` to ``newest``.

    ``machine`` names the machine that runs the other version.
    """
    if max(OLDEST_PROTOCOL, oldest) > min(PROTOCOL_VERSION, newest):
        where = f" on {machine}" if machine else ""
        raise WrongVersion(
            f"the nodes of {group!r}{where} run a version of rayraft with "
            f"{_describe_protocols(min(oldest, newest), newest)}, which is incompatible with the version installed "
            f"here, with {_describe_protocols(OLDEST_PROTOCOL, PROTOCOL_VERSION)}. Shut the group down with `rayraft "
            f"shutdown {group}`, install the same version everywhere, and restart it on its existing directories, "
            "which loses no data. Alternatively, install the group's version here"
        )


def _describe_protocols(oldest: int, newest: int) -> str:
    return f"protocol {newest}" if oldest == newest else f"protocols {oldest} to {newest}"


def split(data: bytes) -> list[bytes]:
    """Split ``data`` into arguments that are small enough for Ray to inline. `join` reassembles them."""
    if len(data) <= MAX_INLINE_BYTES:
        return [data]
    return [data[start : start + MAX_INLINE_BYTES] for start in range(0, len(data), MAX_INLINE_BYTES)]


def join(parts: Sequence[bytes]) -> bytes:
    return parts[0] if len(parts) == 1 else b"".join(parts)
