"""What a node does when its state is wrong or stuck: it halts, makes way as a leader, and gets a new state."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from rayraft.errors import CommandFailed, StateDiverged
from rayraft.machine.calls import encode_refusal
from rayraft.machine.determinism import Evidence
from rayraft.machine.requests import Status, reply
from rayraft.raft.raft import Raft
from rayraft.raft.types import AnyMessage, Entry, NodeId
from rayraft.replica.applying import Applying, Halted
from rayraft.replica.compaction import Compaction
from rayraft.replica.config import ReplicaConfig
from rayraft.replica.divergence import StateCheck
from rayraft.replica.logtime import LogTime
from rayraft.replica.rebuild import Rebuild
from rayraft.replica.status import Counters
from rayraft.storage.protocol import LogStore, SnapshotStore

MAX_EVIDENCE = 256 << 20  # bytes of the snapshot, and of the entries after it, that are searched for a bad command
HEAR_TIMEOUTS = 3  # election timeouts in which a stuck leader learns who else is stuck


@dataclass(eq=False, repr=False)
class Halting:
    """Whether this node may answer from its state, and the way back if it may not.

    1. There is a ``rebuild`` exactly as long as the node is ``halted``.
    2. Everyone who waits is refused when it halts.
    """

    _config: ReplicaConfig
    _raft: Raft
    _store: LogStore
    _snapshots: SnapshotStore
    _applying: Applying
    _state_check: StateCheck
    _compaction: Compaction
    _log_time: LogTime
    _counters: Counters
    _send: Callable[[list[AnyMessage]], None]
    _refuse_all: Callable[[bytes], None]
    _on_divergence: Callable[[Evidence], None] | None
    halted: Halted | None = None  # why nothing is answered from this node's state, if nothing is
    rebuild: Rebuild | None = None
    asked_for_state: dict[NodeId, float] = field(default_factory=dict)  # who has asked this leader for one, and when
    _led_since: float = 0.0
    _investigated: int = 0  # the index of the divergence that was last investigated

    def check(self) -> None:
        """Raise AssertionError unless invariant 1 holds. `Replica.check` sees to the second."""
        assert (self.rebuild is None) == (self.halted is None), f"halted: {self.halted}, rebuild: {self.rebuild} (1)"

    # --- comparing states ---------------------------------------------------------------------------------------------

    def compare_states(self) -> bool:
        """Do this node's part in the comparison of states; return whether something was logged."""
        check = self._state_check
        against = check.poll()
        if against is not None or check.found is not None:
            self.on_verdict(against)
        if self.halted is None and self._raft.leading is not None:
            return check.propose(self._compaction.unchecked)
        return False

    def send_digest(self) -> None:
        self._state_check.begin_if_its_turn()
        report = self._state_check.report()
        if report is not None:
            self._send([report])
        self._state_check.reschedule()

    def on_verdict(self, against: int | None) -> None:
        """Replace the state if ``against`` is the index of a verdict against it, and collect evidence."""
        if against is not None:
            self.halt(Halted.DIVERGED, against)
        found = self._state_check.found
        if found is None or found.index == self._investigated or self._on_divergence is None:
            return
        if against is not None or (not found.by_majority and self._raft.is_leader and not found.culprit):
            self._investigated = found.index
            evidence = self._evidence(found.index)
            if evidence is None:
                self._state_check.name("the state is too large to search for the command")
            else:
                self._on_divergence(evidence)

    def _evidence(self, index: int) -> Evidence | None:
        """Return the last checked state and the entries after it up to ``index``, or None if the state is too large.

        Entries beyond `MAX_EVIDENCE` bytes are left out. Both are read at once, because the rebuilding replaces them.
        """
        snapshot, entries, size = self._store.snapshot(), list[Entry](), 0
        if snapshot.index and self._snapshots.size(snapshot) > MAX_EVIDENCE:
            return None
        low = snapshot.index + 1
        while low <= index and size < MAX_EVIDENCE:
            entries += self._raft.log.entries(low, self._config.raft.max_apply_bytes, index + 1)
            size, low = size + sum(entry.size for entry in entries[low - snapshot.index - 1 :]), entries[-1].index + 1
        return Evidence(self._snapshots.load(snapshot).read() if snapshot.index else b"", entries)

    # --- without a state ----------------------------------------------------------------------------------------------

    def halt(self, why: Halted, index: int) -> None:
        """Answer nothing any more, and ask for a state of ``index`` or later. The log goes on meanwhile."""
        self.halted, self._state_check.trusted = why, False
        self.rebuild = Rebuild(self._raft, self._store, self._snapshots, index)
        self._log_time.lacks_entries = True
        self._compaction.diverged()
        self._refuse_all(self.refusal())

    def refusal(self) -> bytes:
        if self.halted is Halted.STUCK:
            return reply(Status.FAILED, encode_refusal(CommandFailed(str(self._applying.stuck))))
        assert self.halted is not None
        why = self._state_check.found if self.halted is Halted.DIVERGED else self.halted.value
        return reply(Status.FAILED, encode_refusal(StateDiverged(f"node {self._raft.id} is being rebuilt: {why}")))

    def advance_rebuild(self) -> None:
        rebuild = self.rebuild
        if rebuild is None:
            return
        if self._raft.is_leader:
            if self.halted is Halted.STUCK:
                self._let_an_able_one_lead()
            else:
                self._make_way()
        if self._applying.may_go_on:
            self._applying.resume()
            rebuild.resume()
        request = rebuild.request()
        if request is not None:
            self._send([request])
        done = rebuild.advance(self._applying, self._config.snapshot_trailing, self._config.raft.max_apply_bytes)
        if isinstance(done, Halted):
            self.halt(done, rebuild.next)
        elif done:
            self.rebuilt(self._state_check.checked if rebuild.source is None else rebuild.source.index)
        elif rebuild.catching_up:
            self.halted = Halted.BEHIND

    def rebuilt(self, index: int) -> None:
        """End the rebuilding: the state comes from a checked snapshot of ``index`` and the log after it."""
        self._state_check.forget(index)
        self._compaction.replaced(index)
        self._log_time.lacks_entries = False
        if self.rebuild is not None:
            self._counters.rebuilt += not self.rebuild.resumed
            self.halted = self.rebuild = None

    # --- a leader without a state -------------------------------------------------------------------------------------

    def began_to_lead(self) -> None:
        self._led_since = self._raft.now
        self.asked_for_state.clear()

    def _let_an_able_one_lead(self) -> None:
        """Hand over if only some nodes are stuck: a stuck node keeps asking the leader for a state."""
        raft, rebuild = self._raft, self.rebuild
        assert rebuild is not None
        patience = HEAR_TIMEOUTS * raft.config.election_timeout
        if raft.now - max(self._led_since, rebuild.since) < patience:
            return
        stuck = [node for node, at in self.asked_for_state.items() if raft.now - at < patience]
        self._make_way(stuck)

    def _make_way(self, stuck: Collection[NodeId] = ()) -> None:
        """Hand over to a healthy node, because this leader has no state. Its log is right: until then it may lead."""
        raft, found = self._raft, self._state_check.found
        wrong = {*stuck, *(found.nodes if found is not None else ())}
        recently = raft.now - raft.config.election_timeout
        healthy = [
            progress
            for node, progress in raft.progress.items()
            if node not in wrong and raft.may_lead(node) and progress.last_response >= recently
        ]
        if healthy and not raft.transferring:
            raft.transfer_leadership(max(healthy, key=lambda progress: (progress.match, -progress.node)).node)
