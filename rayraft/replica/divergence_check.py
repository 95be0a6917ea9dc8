"""Comparing replica states at the same index, to detect nondeterministic commands and memory corruption.

The leader periodically appends a *digest point*, a DIGEST entry without data. Every node that stores the state computes
its digest right after that entry and reports it to the leader. The leader then appends the *verdict*, a DIGEST entry
with the reported digests. All nodes therefore see the same results, and each checks its own digest against them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

import msgspec

from rayraft.machine.determinism import Evidence
from rayraft.machine.query_guard import CHECKS_AFTER_DIVERGENCE
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.quorum import UNBOUNDED, majority
from rayraft.raft.raft import Raft
from rayraft.raft.reads import FOREVER
from rayraft.raft.types import NO_NODE, AnyMessage, Entry, NodeId, StateDigest, size_of
from rayraft.replica.config import ReplicaConfig
from rayraft.replica.digester import QUERIES, Digester
from rayraft.replica.divergence import Divergence, Verdict
from rayraft.replica.health import HaltReason, StateHealth
from rayraft.replica.pausing import ApplyPause
from rayraft.replica.status import Counters
from rayraft.storage.protocol import LogStore, SnapshotStore

MAX_EVIDENCE = 256 << 20  # size limit for the snapshot, and for the entries after it, when searching for the cause
PATIENCE = 10  # election timeouts that the leader waits for the digest of a responsive node
# Seconds between the nodes' digests. Forking 400 MB stalls a node for 30 ms, or 60 ms if two fork on two cores.
STAGGER = 0.15
FAR_BEHIND = 100  # entries; a node this far behind reaches a digest point late anyway, so it does not wait
TENFOLD = 10  # a new group compares states at each power of this number of entries
AT_LEAST_EVERY = 60.0  # seconds between comparisons while the state keeps changing
SHARE = 0.002  # maximum fraction of a node's time spent on digests triggered by that interval
# Maximum fraction of its time that a leader with no headroom to fork pauses for digests triggered by entry count.
PAUSED_SHARE = 0.1


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Verdict)


@dataclass(slots=True)
class Comparison:
    """One node's view of the comparison at the digest point ``index``, which it reached at time ``began``."""

    index: int
    began: float
    turn: float | None = None  # when this node may start its digest; None once started, or without a state
    # This node's digest and, on the leader, the reported ones. None means that the node has no digest.
    digests: dict[NodeId, bytes | None] = field(default_factory=dict)
    ready_at: float | None = None  # when the leader's own digest finished
    verdict: tuple[int, Verdict] | None = None  # a verdict that arrived before this node's digest, with its index
    reported: tuple[NodeId, float] | None = None  # the leader that this node last sent its digest to, and when


class StateCheck:
    """One node's role in the state comparisons.

    1. A digest reflects the state right after the digest point and no later entry, however late it is computed.
    2. A node is evaluated only by a digest that this process computed from the state it still has, so `reset` must
       follow every replacement of the state.
    3. ``checked`` is the highest digest point at which a majority shared this node's state. A snapshot at a later index
       may be incorrect, so the replica neither records nor sends it.
    4. Witnesses have no state and do not take part. A new witness may not know its role yet, so the leader ignores its
       reports, and no node evaluates itself before it knows that it is a member.
    """

    def __init__(
        self,
        config: ReplicaConfig,
        raft: Raft,
        machine: ReplicatedMachine,
        store: LogStore,
        snapshots: SnapshotStore,
        digester: Digester,
        health: StateHealth,
        pause: ApplyPause,
        counters: Counters,
        send: Callable[[list[AnyMessage]], None],
        halt: Callable[[HaltReason, int], None],
        on_divergence: Callable[[Evidence], None] | None,
    ) -> None:
        self._raft, self._machine, self._store, self._snapshots = raft, machine, store, snapshots
        self._health, self._pause, self._counters = health, pause, counters
        self._send, self._halt = send, halt
        self.digester = digester
        self._on_divergence = on_divergence
        self._every = config.digest_entries  # entries between digest points; 0 disables them
        snapshot_index = store.snapshot().index
        self._took = 0.0  # duration of this node's last digest as the leader, in seconds
        self._paused = False  # whether this node paused for its last digest
        self._newest = Comparison(snapshot_index, raft.now)
        self._proposed = (0, 0)  # (term, index) of the last DIGEST entry that this node proposed
        self.settled = snapshot_index  # digest points up to this index have a verdict
        self.has_work = False  # whether a comparison or report is in progress
        self.due_at = UNBOUNDED  # the applied index at which the next digest point is due
        self.due = FOREVER  # the time at which the next digest point is due
        self._count_from(snapshot_index)
        self.checked = snapshot_index
        self._investigated = 0  # index of the last divergence that was investigated

    @property
    def found(self) -> Divergence | None:
        """Return the most recent divergence, if any."""
        return self._health.divergence

    @property
    def marked(self) -> int:
        """Return the index of the newest digest point."""
        return self._newest.index

    @property
    def apply_limit(self) -> int:
        """Return the last index that may be applied until this node has started its digest."""
        return UNBOUNDED if self._newest.turn is None else self.marked

    def compare(self) -> None:
        """Collect a finished digest. On the leader, also investigate a divergence that has no majority."""
        self._poll()
        found = self._health.divergence
        if found is not None and not found.by_majority and not found.culprit and self._raft.is_leader:
            self._investigate(found)

    def send_digest(self) -> None:
        """Start or report this node's digest, and update ``has_work``."""
        self._begin_if_its_turn()
        if (report := self._report()) is not None:
            self._send([report])
        waits = self._newest.turn is not None or self.marked > self.settled  # for this node's slot or for the verdict
        self.has_work = waits or self.digester.busy or self._health.divergence is not None

    def _count_from(self, index: int) -> None:
        """Schedule the next digest point, counting from the last DIGEST entry at ``index``.

        A new group compares early, because one with few commands could take months to reach `_interval_entries`
        entries.
        """
        early = TENFOLD ** len(str(index))  # the next power of ten
        self._counted_from = index
        if self._every:
            self.due_at = min(index + self._every, early if early < self._every else UNBOUNDED)
            self.due = self._newest.began + max(AT_LEAST_EVERY, self._took / SHARE)

    # --- log entries --------------------------------------------------------------------------------------------------

    def on_entry(self, entry: Entry) -> None:
        """Process a committed DIGEST entry."""
        if self._raft.is_witness:
            return
        self.has_work = True
        if entry.data:
            self._count_from(entry.index)
            verdict = _decoder.decode(entry.data)
            if verdict.index > self.settled:  # otherwise a second leader has appended a verdict for the same point
                self.settled = verdict.index
                self._judge(entry.index, verdict)
            return
        self._newest = Comparison(entry.index, self._raft.now)
        self._count_from(entry.index)
        # A node that paused at every digest point in a backlog might never catch up.
        skips = self._raft.log.commit - entry.index > self._every and self.digester.pauses()
        if self._health.halted is None and not skips:
            self._wait(self._turns_before() * STAGGER)
            self._begin_if_its_turn()
        else:
            self._newest.digests[self._raft.id] = None

    def _turns_before(self) -> int:
        """Return the number of stagger slots before this node's at the newest digest point."""
        raft, configuration = self._raft, self._raft.configuration
        if raft.leader in (NO_NODE, raft.id) or raft.id not in configuration.members():
            return 0
        if raft.log.commit - self.marked > FAR_BEHIND:
            return 0
        followers = sorted(configuration.all_voters() - {raft.leader, *configuration.witnesses})
        halves = [len(half) for half in (configuration.voters, configuration.outgoing) if half]
        at_once = max(1, min(half - majority(half) for half in halves))
        return 1 + (followers.index(raft.id) // at_once if raft.id in followers else 0)

    def _wait(self, seconds: float) -> None:
        self._newest.turn, self._raft.apply_limit = self._raft.now + seconds, self.marked

    def _release_apply(self) -> None:
        self._newest.turn, self._raft.apply_limit = None, self._pause.limit

    def _begin_if_its_turn(self) -> None:
        """Start the digest once this node's slot has come. A newly elected leader does not wait."""
        turn = self._newest.turn
        if turn is not None and (self._raft.now >= turn or self._raft.is_leader):
            self._release_apply()
            reader = self.digester.begin(self.marked, self._machine.digest)
            self._paused = reader is not None
            self._pause.during(reader, self.marked)

    def _poll(self) -> None:
        """Collect a finished digest, and evaluate any verdict that was waiting for it."""
        if (done := self.digester.poll()) is None:
            return
        index, digest = done
        if index == QUERIES:
            self._on_queries(digest)
            return
        self._counters.digests += bool(digest)
        newest = self._newest
        if index == newest.index:
            newest.digests[self._raft.id] = digest or None
            waiting, newest.verdict = newest.verdict, None
            if waiting is not None:
                self._judge(*waiting)

    def _on_queries(self, found: bytes) -> None:
        guard = self._machine.guard
        told = guard.flag_queries(found) if found and guard is not None else ""
        if told and self._health.divergence is not None:
            self._health.divergence = replace(self._health.divergence, culprit=told, by_query=True)

    def _judge(self, index: int, verdict: Verdict) -> None:
        """Check this node against the ``verdict`` at ``index``, and halt it if its state is incorrect."""
        newest, id, trusted = self._newest, self._raft.id, self._health.halted is None
        own = None
        if verdict.index == newest.index and id in self._raft.configuration.members():
            if id not in newest.digests and self.digester.busy:
                newest.verdict = (index, verdict)
                return
            own = newest.digests.get(id)
        agreed = verdict.agreed()
        suspects = verdict.suspects() if len(set(verdict.digests.values())) > 1 else ()
        is_wrong = own is not None and agreed is not None and own != agreed
        if (is_wrong or suspects) and self._machine.guard is not None:
            self._machine.guard.check_next(CHECKS_AFTER_DIVERGENCE)
        if is_wrong:
            self._health.divergence = Divergence(verdict.index, tuple(sorted({*suspects, id})), True)
            self._halt(HaltReason.DIVERGED, index)
            self._investigate(self._health.divergence)
        elif suspects:
            known, by_majority = self._health.divergence, agreed is not None
            # That divergence was repaired, so this one has a new cause.
            if known is None or known.over or known.by_majority:
                known = Divergence(0, (), False)
            self._health.divergence = replace(
                known, index=verdict.index, nodes=suspects, by_majority=by_majority, over=False
            )
        elif agreed is not None and (known := self._health.divergence) is not None and trusted:
            absent = set(self._raft.configuration.members()) - verdict.digests.keys()
            self._health.divergence = replace(known, over=known.over or absent.isdisjoint(known.nodes))
        if trusted and own is not None and own == agreed:
            self.checked = max(self.checked, verdict.index)

    def forget(self, index: int) -> None:
        """Start over after the state was replaced from a snapshot at ``index`` that other nodes have verified."""
        self.digester.close()
        self._release_apply()
        newest = self._newest
        if newest.index <= index:
            self._newest, self.settled = Comparison(index, newest.began), index
        else:
            newest.digests[self._raft.id] = newest.verdict = None
        self.checked = max(self.checked, index)
        if self._health.halted is not None and self._machine.guard is not None:
            self.digester.begin(QUERIES, self._machine.guard.find_mutating_queries)
        self.has_work = True

    # --- finding the cause --------------------------------------------------------------------------------------------

    def _investigate(self, found: Divergence) -> None:
        """Pass the last verified state and the entries after it to the callback, once per divergence.

        Entries beyond `MAX_EVIDENCE_BYTES` are omitted. Everything is read immediately, because the rebuild replaces
        it.
        """
        if self._on_divergence is None or found.index == self._investigated:
            return
        self._investigated = found.index
        snapshots, snapshot = self._snapshots, self._store.snapshot()
        stored = snapshots.size(snapshot) if snapshot.index else 0
        if stored > MAX_EVIDENCE:
            self.name("the state is too large to search for the command")
            return
        entries, size = list[Entry](), 0
        while (low := snapshot.index + 1 + len(entries)) <= found.index and size < MAX_EVIDENCE:
            # Two processes replay the state. Each holds the evidence, and this process holds it twice.
            if not self.digester.has_headroom(copies=2, extra=4 * (stored + size)):
                self.name("there is not enough free memory to search for the command. Try rayraft.check_determinism")
                return
            more = self._raft.log.entries(low, self._raft.config.max_apply_bytes, found.index + 1)
            entries += more
            size += size_of(more)
        self._on_divergence(Evidence(snapshots.load(snapshot).read() if snapshot.index else b"", entries))

    def name(self, culprit: str) -> None:
        """Record which command caused the divergence."""
        if self._health.divergence is not None and not self._health.divergence.by_query:
            self._health.divergence = replace(self._health.divergence, culprit=culprit)

    # --- leader -------------------------------------------------------------------------------------------------------

    def propose(self, unchecked: int) -> bool:
        """Propose a digest point or a verdict if one is due. Return whether an entry was proposed.

        Call this only on a leader that may propose. ``unchecked`` is the index of the snapshot that is waiting for a
        comparison, or 0.
        """
        raft, newest = self._raft, self._newest
        term, index = self._proposed
        if term == raft.term and index > raft.log.applied:  # the previous entry is still in flight
            return False
        if newest.index > self.settled:
            if not self._have_enough():
                return False
            voters = tuple(sorted(raft.configuration.all_voters() - set(raft.configuration.witnesses)))
            known = {node: digest for node, digest in sorted(newest.digests.items()) if digest is not None}
            data = _encoder.encode(Verdict(newest.index, voters, known))
        elif self._mark_due(unchecked) and self.digester.prepare():  # the leader's fork stalls every client
            data = b""
        else:
            return False
        self._proposed = (raft.term, raft.propose_digest(data))
        return True

    def _mark_due(self, unchecked: int) -> bool:
        if not self._every:
            return False
        applied = self._raft.log.applied
        if unchecked > max(self.checked, self._newest.index):
            return True
        if applied >= self.due_at:
            return not self._paused or self._raft.now >= self._newest.began + self._took / PAUSED_SHARE
        return self._raft.now >= self.due and applied > self._counted_from

    def _have_enough(self) -> bool:
        """Return whether every node that can report has done so, or the grace period has passed."""
        raft = self._raft
        now, timeout = raft.now, raft.config.election_timeout
        newest = self._newest
        if newest.ready_at is None:
            if self.digester.busy:
                return False
            newest.ready_at = now
            self._took = now - newest.began
        patience = max(PATIENCE * timeout, 2 * (newest.ready_at - newest.began))
        if now - newest.ready_at >= patience:
            return True
        witnesses = raft.configuration.witnesses
        voters = raft.configuration.all_voters() - set(witnesses)
        if sum(node in newest.digests for node in voters) < majority(len(voters)):
            return False
        return not any(
            progress.match >= newest.index and progress.last_response >= now - timeout and node not in newest.digests
            for node, progress in raft.progress.items()
            if node not in witnesses
        )

    def on_report(self, message: StateDigest) -> None:
        progress = self._raft.progress.get(message.src)
        if message.index == self.marked and progress is not None and not progress.witness:
            self._newest.digests[message.src] = message.digest or None

    # --- follower -----------------------------------------------------------------------------------------------------

    def _report(self) -> StateDigest | None:
        """Return this node's report when it is due. It is resent until there is a verdict, in case it is lost."""
        raft, newest = self._raft, self._newest
        if newest.index <= self.settled or raft.leader in (NO_NODE, raft.id) or raft.id not in newest.digests:
            return None
        if newest.reported is not None:
            leader, at = newest.reported
            if leader == raft.leader and raft.now - at < raft.config.election_timeout / 2:
                return None
        newest.reported = (raft.leader, raft.now)
        return StateDigest(raft.term, raft.id, raft.leader, newest.index, newest.digests[raft.id] or b"")
