"""Telling callers that replicas differ, from a command's first calls on.

Each node sends its samples (`rayraft.machine.checks.observer`) to all others, so whichever node replies can warn.
Nothing is logged or resent, and no node halts: that is left to `rayraft.replica.faults.divergence_check`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

import msgspec

from rayraft.machine.checks.observer import Position, Sample
from rayraft.machine.protocol import StateMachine
from rayraft.raft.raft import Raft
from rayraft.raft.types import AnyMessage, NodeId, StateDigest
from rayraft.replica.faults.divergence import Divergence

# The tag of a `StateDigest` that holds samples. Its index is that of a command, so older versions ignore it.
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
        self._raft, self._machine, self._observer, self._send = raft, machine, machine.observer, send
        self._samples = defaultdict[NodeId, dict[Position, Sample]](dict)
        self._last_equal: dict[NodeId, Position] = {}
        self._reported_index = 0  # of the last `Divergence`

    def enable(self, *, compares: bool) -> None:
        """Start observing commands and warning callers. This reads real clocks, so the simulator leaves it off."""
        self._observer.sampling_tag = self._sampling_tag if compares else lambda _: None

    def _peers(self) -> set[NodeId]:
        configuration = self._raft.configuration
        return {*configuration.members()} - {self._raft.id, *configuration.witnesses}

    def _sampling_tag(self, term: int) -> str | None:
        is_useful = term == self._raft.term and DIVERGENCE_SUBJECT not in self._observer.warnings and self._peers()
        return self._machine.digest_tag if is_useful else None

    def send_samples(self) -> None:
        raft, samples, self._observer.samples = self._raft, self._observer.samples, []
        index, tagged = samples[-1].position[0], (SAMPLES_TAG, msgspec.msgpack.encode(samples))
        self._send([StateDigest(raft.term, raft.id, node, index, b"", tagged) for node in self._peers()])
        self._add(raft.id, samples)

    def on_samples(self, node: NodeId, encoded: bytes) -> None:
        self._add(node, _decode_samples(encoded))

    def report(self, divergence: Divergence | None) -> None:
        """Warn of a divergence that the comparison of whole states has found."""
        if divergence and divergence.index > self._reported_index and self._observer.sampling_tag is not None:
            self._reported_index = divergence.index
            self._warn("their states were found to differ, and `rayraft status` shows what is known of the cause")

    def _add(self, source: NodeId, samples: list[Sample]) -> None:
        kept, own = self._samples[source], self._samples[self._raft.id]
        peers = self._peers() if kept is own else {source}
        for sample in samples:
            kept[position := sample.position] = sample
            if len(kept) > MAX_SAMPLES:
                del kept[next(iter(kept))]
            for node in peers:
                if position in own and position in self._samples[node]:
                    self._compare(node, own[position], self._samples[node][position])

    def _compare(self, node: NodeId, own: Sample, other: Sample) -> None:
        if own.tag != other.tag or own.position < self._observer.upgraded_at:
            return
        if attributes := _different(own.before, other.before):
            if commands := self._commands_between(self._last_equal.get(node, own.position), own.position):
                self._warn(f"{attributes} came to differ between them during calls of {commands}")
        elif attributes := _different(own.after, other.after):
            command = f"{self._machine.description.cls.__name__}.{own.command}"
            self._warn(f"{command} is not deterministic, and made {attributes} differ between them")
        else:
            self._last_equal[node] = own.position

    def _commands_between(self, low: Position, high: Position) -> str:
        names: set[str] = set()
        for position, sample in self._samples[self._raft.id].items():
            if low < position <= high:
                names.update(sample.preceding, [sample.command] if position < high else [])
        return ", ".join(f"{self._machine.description.cls.__name__}.{name}" for name in sorted(names))

    def _warn(self, finding: str) -> None:
        text = f"the replicas of {self._machine.description.cls.__name__} have diverged: {finding}. {_ADVICE}"
        self._observer.warnings.setdefault(DIVERGENCE_SUBJECT, text)

    def check(self) -> None:
        assert all(len(kept) <= MAX_SAMPLES for kept in self._samples.values()), "4: the samples are bounded"


def _different(own: dict[str, bytes | None], other: dict[str, bytes | None]) -> str:
    """List the attributes that are known to differ."""
    digests = {name: {own.get(name, b""), other.get(name, b"")} for name in sorted(own | other)}
    names = [name for name, both in digests.items() if len(both - {None}) == 2]
    return ", ".join(f"self.{name}" if name else "the state" for name in names[:MAX_NAMES])
