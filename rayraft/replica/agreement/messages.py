"""What a leader and its followers tell each other about results. Each message travels in an `Extension`."""

from collections.abc import Callable

import msgspec

from rayraft.machine.checks.observer import Sample
from rayraft.machine.checks.results import NO_CHECKSUM, Checksum
from rayraft.raft.types import NodeId

EXTENSION_KIND = "results"


class Question(msgspec.Struct, array_like=True, tag=1):
    """A new leader asks what a node has accepted, and whether its state has the results of ``checksum``."""

    commit: int
    checksum: Checksum


class Answer(msgspec.Struct, array_like=True, tag=2):
    accepted: Checksum
    asked: Checksum
    has_results: bool


class Proposal(msgspec.Struct, array_like=True, tag=3):
    """The leader's results. Without a ``checksum``, it only lets the follower start to apply entries."""

    commit: int
    checksum: Checksum = NO_CHECKSUM
    agreed: int = 0  # a majority has the leader's results up to this index
    salted_at: int = 0  # a follower that lacks the leader's results at this index needs the leader's snapshot
    snapshot: int = 0  # the index of that snapshot
    samples: list[Sample] = []


class Objection(msgspec.Struct, array_like=True, frozen=True):
    """A follower has ``checksum`` where the leader proposed another, or a sample of a command's effect differs."""

    checksum: Checksum
    commands: list[str]  # one of them is to blame
    is_from_sample: bool
    digest_tag: str


class Report(msgspec.Struct, array_like=True, tag=4):
    """A follower has the leader's results up to ``matched``. It wants a proposal once ``awaited`` is agreed."""

    matched: int
    awaited: int = 0
    objection: Objection | None = None


ResultMessage = Question | Answer | Proposal | Report
type Send = Callable[[NodeId, ResultMessage], None]

encode_message: Callable[[ResultMessage], bytes] = msgspec.msgpack.Encoder().encode
decode_message: Callable[[bytes], ResultMessage] = msgspec.msgpack.Decoder(ResultMessage).decode
