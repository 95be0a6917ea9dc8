"""Telling callers that replicas differ, from a command's first calls on.

Each node sends its samples (`rayraft.machine.checks.observer`) to all others, so whichever node replies can warn.
Nothing is logged or resent, and no node halts: that is left to `rayraft.replica.faults.divergence_check`.

A *sample* holds the digests of the object's attributes before and after one call. Only some calls are sampled. A call's
*position* is its log index and its number within that entry. Samples with different *tags* were hashed by different
versions or packages, so they may differ even for equal states.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

import msgspec

from rayraft.machine.checks.observer import Position, Sample
from rayraft.machine.hashing.attributes import WHOLE_STATE
from rayraft.machine.protocol import StateMachine
from rayraft.raft.raft import Raft
from rayraft.raft.types import AnyMessage, NodeId, StateDigest
from rayraft.replica.faults.divergence import Divergence

# The tag of a `StateDigest` that holds samples. Its index is that of the last sampled command.
SAMPLES_TAG = "samples"
DIVERGENCE_SUBJECT = "divergence"  # a key of `CommandObserver.warnings`
MAX_SAMPLES = 256  # kept per node
MAX_NAMES = 5  # of attributes in a warning
_ADVICE = (
    "A failover or restart can therefore lose or repeat acknowledged changes. A command must depend only on the state "
    "and its arguments: use rayraft.uuid4() for IDs and rayraft.wall_time() for the time, also in default factories, "
    "use a dict or sorted() instead of the order of a set, and pass other values as arguments"
)
_decode_samples = msgspec.msgpack.Decoder(list[Sample]).decode


class EarlyCheck:
    """Compares this node's samples with those of the others, and sets the warning about a divergence.

    1. Only samples with the same position and tag are compared.
    2. A command is blamed alone only if the states were equal right before its call.
    3. The first warning stays until the class is upgraded, so that a caller logs only one.
    4. At most `MAX_SAMPLES` samples of each node are kept.
    """

    def __init__(self, raft: Raft, machine: StateMachine, send: Callable[[list[AnyMessage]], None]) -> None:
        self._raft = raft
        self._machine = machine
        self._observer = machine.observer
        self._send = send
        self._samples = defaultdict[NodeId, dict[Position, Sample]](dict)
        self._last_equal: dict[NodeId, Position] = {}  # for each peer, the last call at which the samples agreed
        self._reported_index = 0  # of the last `Divergence`

    def enable(self, *, compares: bool) -> None:
        """Start observing commands and warning callers. This reads real clocks, so the simulator leaves it off."""
        if compares:
            self._observer.sampling_tag = self._sampling_tag
        else:
            self._observer.sampling_tag = lambda term: None  # observe, but take no samples

    def _peers(self) -> set[NodeId]:
        configuration = self._raft.configuration
        return {*configuration.members()} - {self._raft.id, *configuration.witnesses}

    def _sampling_tag(self, term: int) -> str | None:
        """Return the digest tag for samples of an entry from ``term``, or None if they would be of no use."""
        has_warned = DIVERGENCE_SUBJECT in self._observer.warnings
        if term != self._raft.term or has_warned or not self._peers():
            return None
        return self._machine.digest_tag

    def send_samples(self) -> None:
        """Take the observer's new samples, send them to the peers, and compare them with those already received."""
        raft = self._raft
        samples = self._observer.samples
        self._observer.samples = []
        # The caller ensures that there is a sample.
        last_index, _ = samples[-1].position
        tagged = (SAMPLES_TAG, msgspec.msgpack.encode(samples))
        self._send([StateDigest(raft.term, raft.id, node, last_index, b"", tagged) for node in self._peers()])
        self._add(raft.id, samples)

    def on_samples(self, node: NodeId, encoded: bytes) -> None:
        self._add(node, _decode_samples(encoded))

    def report(self, divergence: Divergence | None) -> None:
        """Warn of a divergence that the comparison of whole states has found."""
        if divergence and divergence.index > self._reported_index and self._observer.sampling_tag is not None:
            self._reported_index = divergence.index
            self._warn("their states were found to differ, and `rayraft status` shows what is known of the cause")

    def _add(self, source: NodeId, samples: list[Sample]) -> None:
        """Keep the samples of node ``source``, and compare each pair of an own and a peer's sample that is complete."""
        kept = self._samples[source]
        own = self._samples[self._raft.id]
        # An own sample may complete a pair with every peer, and a peer's sample only the pair with that peer.
        peers = self._peers() if source == self._raft.id else {source}
        for sample in samples:
            position = sample.position
            kept[position] = sample
            if len(kept) > MAX_SAMPLES:
                oldest = next(iter(kept))
                del kept[oldest]
            for node in peers:
                if position in own and position in self._samples[node]:
                    self._compare(node, own[position], self._samples[node][position])

    def _compare(self, node: NodeId, own: Sample, other: Sample) -> None:
        """Warn if ``node``'s sample of a call differs from this node's, and name the commands that may be the cause."""
        if own.tag != other.tag or own.position < self._observer.upgraded_at:  # incomparable, or of an earlier class
            return
        differed_before = _different(own.before, other.before)
        if differed_before:  # so an earlier call is to blame (invariant 2)
            # If no samples have agreed yet, the range is empty: no command can be named, so there is no warning.
            last_equal = self._last_equal.get(node, own.position)
            commands = self._commands_between(last_equal, own.position)
            if commands:
                self._warn(f"{differed_before} came to differ between them during calls of {commands}")
            return
        differed_after = _different(own.after, other.after)
        if differed_after:
            command = f"{self._machine.description.cls.__name__}.{own.command}"
            self._warn(f"{command} is not deterministic, and made {differed_after} differ between them")
        else:
            self._last_equal[node] = own.position

    def _commands_between(self, low: Position, high: Position) -> str:
        """List the commands that ran after the call at ``low`` and before the one at ``high``."""
        names: set[str] = set()
        for position, sample in self._samples[self._raft.id].items():
            if low < position <= high:
                names.update(sample.preceding)  # the unsampled calls since the previous sample
            if low < position < high:
                names.add(sample.command)
        return ", ".join(f"{self._machine.description.cls.__name__}.{name}" for name in sorted(names))

    def _warn(self, finding: str) -> None:
        text = f"the replicas of {self._machine.description.cls.__name__} have diverged: {finding}. {_ADVICE}"
        self._observer.warnings.setdefault(DIVERGENCE_SUBJECT, text)

    def check(self) -> None:
        assert all(len(kept) <= MAX_SAMPLES for kept in self._samples.values()), "4: the samples are bounded"


def _different(own: dict[str, bytes | None], other: dict[str, bytes | None]) -> str:
    """List the attributes that are known to differ, given their digests. None means that one was not hashed."""
    missing = b""  # unequal to every digest
    names: list[str] = []
    for name in sorted(own | other):
        own_digest = own.get(name, missing)
        other_digest = other.get(name, missing)
        if own_digest is not None and other_digest is not None and own_digest != other_digest:
            names.append("the state" if name == WHOLE_STATE else f"self.{name}")
    return ", ".join(names[:MAX_NAMES])
