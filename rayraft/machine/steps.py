"""How long the steps of a request took: what a leader tells a client that has asked for it, before the answer."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from statistics import fmean
from typing import Final

import msgspec

from rayraft.versions import between_versions

OF_LEADER: Final = ("turn", "write", "sync", "followers", "apply")
OF_FOLLOWER: Final = ("link", "turn", "write", "sync")
_SIZE = struct.Struct("<H")


@between_versions
class FollowerSteps(msgspec.Struct, frozen=True, array_like=True):
    """What the follower that completed the majority did meanwhile, in seconds."""

    link: float  # there and back, with the waking up of both processes
    turn: float  # it takes the entry
    write: float
    sync: float


@between_versions
class LeaderSteps(msgspec.Struct, frozen=True, array_like=True):
    """The steps in the leader, one after another, in seconds."""

    turn: float = 0.0  # from when the request has arrived until its entry has left for the followers
    write: float = 0.0
    sync: float = 0.0
    followers: float = 0.0  # after its own sync, until a majority has the entry
    apply: float = 0.0
    follower: FollowerSteps | None = None  # None in a group of one

    @property
    def total(self) -> float:
        return self.turn + self.write + self.sync + self.followers + self.apply


def average(steps: Sequence[LeaderSteps]) -> LeaderSteps:
    """Return the mean of each step. ``steps`` must not be empty."""
    turn, write, sync, waiting, apply = (_mean(name, steps) for name in OF_LEADER)
    followers = [one.follower for one in steps if one.follower is not None]
    follower = FollowerSteps(*(_mean(name, followers) for name in OF_FOLLOWER)) if followers else None
    return LeaderSteps(turn, write, sync, waiting, apply, follower)


def _mean(name: str, steps: Sequence[LeaderSteps] | Sequence[FollowerSteps]) -> float:
    return fmean(getattr(one, name) for one in steps)


def put_before(steps: LeaderSteps, answer: bytes) -> bytes:
    encoded = msgspec.msgpack.encode(steps)
    return b"".join((_SIZE.pack(len(encoded)), encoded, answer))


def cut_off(answer: bytes) -> tuple[LeaderSteps, bytes]:
    """Undo `put_before`."""
    (size,) = _SIZE.unpack_from(answer)
    end = _SIZE.size + size
    return msgspec.msgpack.decode(answer[_SIZE.size : end], type=LeaderSteps), answer[end:]
