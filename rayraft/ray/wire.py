"""How messages and requests become arguments of Ray calls, and which versions of the protocol there are."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from rayraft.errors import WrongVersion
from rayraft.raft.types import AnyMessage

# The newest version of the protocol that this rayraft speaks, and the oldest one that it can run beside. Raise the
# oldest whenever nodes of two versions could disagree on what a message means, or on what a command does.
PROTOCOL_VERSION = 10
OLDEST_PROTOCOL = 10
# Ray copies an argument below 100 KiB into the call; a larger one takes a detour through the object store.
MAX_ARGUMENT = 96 << 10

encode_messages: Callable[[Sequence[AnyMessage]], bytes] = msgspec.msgpack.Encoder().encode
decode_messages: Callable[[bytes], list[AnyMessage]] = msgspec.msgpack.Decoder(list[AnyMessage]).decode


def check_version(group: str, newest: int, oldest: int, machine: str = "") -> None:
    """Raise WrongVersion if this version cannot run beside one that speaks protocols ``oldest`` to ``newest``.

    ``machine`` is where that one runs.
    """
    if max(OLDEST_PROTOCOL, oldest) > min(PROTOCOL_VERSION, newest):
        where = f" on {machine}" if machine else ""
        raise WrongVersion(
            f"the nodes of {group!r}{where} run a rayraft with {_span(min(oldest, newest), newest)}; the one installed "
            f"here, with {_span(OLDEST_PROTOCOL, PROTOCOL_VERSION)}, cannot run beside it: shut the group down with "
            f"`rayraft shutdown {group}`, install one version everywhere, and start it again on its directories, which "
            "loses nothing; or install the old version here"
        )


def _span(oldest: int, newest: int) -> str:
    return f"protocol {newest}" if oldest == newest else f"protocols {oldest} to {newest}"


def split(data: bytes) -> list[bytes]:
    """Cut ``data`` into arguments that Ray copies into the call; `join` puts them together again."""
    if len(data) <= MAX_ARGUMENT:
        return [data]
    return [data[start : start + MAX_ARGUMENT] for start in range(0, len(data), MAX_ARGUMENT)]


def join(parts: Sequence[bytes]) -> bytes:
    return parts[0] if len(parts) == 1 else b"".join(parts)
