"""Latency spans of a traced request, which the leader prepends to its reply."""

import struct
from collections.abc import Sequence
from typing import Final

import msgspec

from rayraft.versions import between_versions

LEADER_SPANS: Final = ("turn", "write", "sync", "followers", "apply")
FOLLOWER_SPANS: Final = ("link", "turn", "write", "sync")
_LENGTH_PREFIX = struct.Struct("<H")


@between_versions
class FollowerSteps(msgspec.Struct, frozen=True, array_like=True):
    """The latency breakdown of a traced request on the follower that completed the quorum, in seconds."""

    link: float  # the round trip, including waking both processes
    turn: float  # processing the entry
    write: float
    sync: float


@between_versions
class LeaderSteps(msgspec.Struct, frozen=True, array_like=True):
    """The latency breakdown of a traced request on the leader: consecutive phases, in seconds."""

    turn: float = 0.0  # from the request's arrival until its entry is sent to the followers
    write: float = 0.0
    sync: float = 0.0
    followers: float = 0.0  # from the leader's own sync until a majority has the entry
    apply: float = 0.0
    follower: FollowerSteps | None = None  # None in a single-node group

    @property
    def total(self) -> float:
        return self.turn + self.write + self.sync + self.followers + self.apply


def average_spans(steps: Sequence[LeaderSteps]) -> LeaderSteps:
    """Return the mean of each span. ``steps`` must not be empty."""
    turn, write, sync, waiting, apply = (_mean(name, steps) for name in LEADER_SPANS)
    followers = [one.follower for one in steps if one.follower is not None]
    follower = FollowerSteps(*(_mean(name, followers) for name in FOLLOWER_SPANS)) if followers else None
    return LeaderSteps(turn, write, sync, waiting, apply, follower)


def _mean(name: str, steps: Sequence[LeaderSteps] | Sequence[FollowerSteps]) -> float:
    return sum(float(getattr(one, name)) for one in steps) / len(steps)


def prepend_spans(steps: LeaderSteps, answer: bytes) -> bytes:
    encoded = msgspec.msgpack.encode(steps)
    return b"".join((_LENGTH_PREFIX.pack(len(encoded)), encoded, answer))


def split_spans(answer: bytes) -> tuple[LeaderSteps, bytes]:
    """Split a traced reply into the latency breakdown that `prepend_spans` added and the reply itself."""
    (size,) = _LENGTH_PREFIX.unpack_from(answer)
    end = _LENGTH_PREFIX.size + size
    return msgspec.msgpack.decode(answer[_LENGTH_PREFIX.size : end], type=LeaderSteps), answer[end:]
