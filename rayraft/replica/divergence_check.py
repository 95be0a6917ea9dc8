"""Comparing the states of replicas at equal index: this finds commands that are not deterministic, and broken memory.

Now and then the leader logs a *mark*, a DIGEST entry without data. Every node that keeps the state computes its digest
right after that entry and reports it to the leader. Then the leader logs the *verdict*, a DIGEST entry with the
reported digests. So all nodes judge by the same figures, and each judges itself by its own digest.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

import msgspec

from rayraft.machine.determinism import Evidence
from rayraft.machine.guard import WATCHED_CALLS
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

MAX_EVIDENCE = 256 << 20  # bytes of the snapshot, and of the entries after it, that are searched for a bad command
PATIENCE = 10  # election timeouts that the leader waits for the digest of a node that answers messages
STAGGER = 0.15  # s between turns: forking 400 MB stops a node for 30 ms, or for 60 if two do it on two processors
FAR_BEHIND = 100  # entries; a node so far behind reaches a mark later than the others, and needs no turn
TENFOLD = 10  # a young group compares after this many entries, then after this many times as many
AT_LEAST_EVERY = 60.0  # s, while anything changes
SHARE = 0.002  # the part of its time that a node spends at most on digests that are due only because of that
PAUSED_SHARE = 0.1  # of its time, at most, that a leader without headroom for a fork pauses for counted digests


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Verdict)


@dataclass(slots=True)
class Comparison:
    """One node's view of the comparison at the mark ``index``, which it reached at the time ``began``."""

    index: int
    began: float
    turn: float | None = None  # when this node may begin with its digest; None: it has begun, or has no state
    # The digests known here: this node's own, and on the leader those that were reported. None: that node has none.
    digests: dict[NodeId, bytes | None] = field(default_factory=dict)
    ready_at: float | None = None  # when the leader had its own digest
    verdict: tuple[int, Verdict] | None = None  # with its index, if it came before this node's own digest
    reported: tuple[NodeId, float] | None = None  # to which leader this node has last sent its digest, and when


class StateCheck:
    """One node's part in the comparisons.

    1. A digest is of the state right after the mark, without anything of later entries, however late it is computed.
    2. A node is judged by a digest that this very process computed of the state it still has: `forget` must follow
       every replacement of the state.
    3. ``checked`` is the highest mark at which a majority had this node's state. A snapshot of a later index may be of
       a wrong state: the replica neither records nor sends it.
    4. Witnesses take no part, because they have no state. A new witness may not know yet that it is one: so the leader
       ignores its reports, and no node judges itself before it knows that it is a member.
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
        self._every = config.digest_entries  # entries between two marks; 0: never
        snapshot_index = store.snapshot().index
        self._took = 0.0  # s, the newest digest of this node as the leader
        self._paused = False  # whether this node paused for its newest digest
        self._newest = Comparison(snapshot_index, raft.now)
        self._proposed = (0, 0)  # (term, index) of the DIGEST entry that this node logged last
        self.settled = snapshot_index  # marks up to here have their verdict
        self.has_work = False  # whether something is compared or reported now; if not, a leader logs the next mark ...
        self.due_at = UNBOUNDED  # ... when it has applied so much, ...
        self.due = FOREVER  # ... or at this time
        self._count_from(snapshot_index)
        self.checked = snapshot_index
        self._investigated = 0  # the index of the divergence that was last investigated

    @property
    def found(self) -> Divergence | None:
        """Return the most recent divergence, if any."""
        return self._health.divergence

    @property
    def marked(self) -> int:
        """Return the index of the newest mark."""
        return self._newest.index

    @property
    def apply_limit(self) -> int:
        """Return the last entry that may be applied before this node has begun with its digest."""
        return UNBOUNDED if self._newest.turn is None else self.marked

    def compare(self) -> None:
        """Collect a finished digest. On the leader, also investigate a divergence that has no majority."""
        self._poll()
        found = self._health.divergence
        if found is not None and not found.by_majority and not found.culprit and self._raft.is_leader:
            self._investigate(found)

    def send_digest(self) -> None:
        """Begin with this node's digest or report it, and note whether there is more to do soon."""
        self._begin_if_its_turn()
        if (report := self._report()) is not None:
            self._send([report])
        waits = self._newest.turn is not None or self.marked > self.settled  # for this node's turn, or for the verdict
        self.has_work = waits or self.digester.busy or self._health.divergence is not None

    def _count_from(self, index: int) -> None:
        """Count the entries until the next mark from ``index``, that of the last DIGEST entry.

        A young group compares early, because one with few commands would get to `_every` entries only after months.
        """
        early = TENFOLD ** len(str(index))  # the next power of ten
        self._counted_from = index
        if self._every:
            self.due_at = min(index + self._every, early if early < self._every else UNBOUNDED)
            self.due = self._newest.began + max(AT_LEAST_EVERY, self._took / SHARE)

    # --- the log's side -----------------------------------------------------------------------------------------------

    def on_entry(self, entry: Entry) -> None:
        """Take in a DIGEST entry that is committed."""
        if self._raft.is_witness:
            return
        self.has_work = True
        if entry.data:
            self._count_from(entry.index)
            verdict = _decoder.decode(entry.data)
            if verdict.index > self.settled:  # else two leaders have logged a verdict for the same mark
                self.settled = verdict.index
                self._judge(entry.index, verdict)
            return
        self._newest = Comparison(entry.index, self._raft.now)
        self._count_from(entry.index)
        # A node that paused at every mark of a backlog might never catch up.
        skips = self._raft.log.commit - entry.index > self._every and self.digester.pauses()
        if self._health.halted is None and not skips:
            self._wait(self._turns_before() * STAGGER)
            self._begin_if_its_turn()
        else:
            self._newest.digests[self._raft.id] = None

    def _turns_before(self) -> int:
        """Return how many turns at the newest mark come before this node's."""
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
        """Begin with the digest if it is this node's turn. A node that has just won an election does not wait."""
        turn = self._newest.turn
        if turn is not None and (self._raft.now >= turn or self._raft.is_leader):
            self._release_apply()
            reader = self.digester.begin(self.marked, self._machine.digest)
            self._paused = reader is not None
            self._pause.during(reader, self.marked)

    def _poll(self) -> None:
        """Take in a digest that is ready, and judge this node if the verdict has waited for it."""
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
        told = guard.distrust(found) if found and guard is not None else ""
        if told and self._health.divergence is not None:
            self._health.divergence = replace(self._health.divergence, culprit=told, by_query=True)

    def _judge(self, index: int, verdict: Verdict) -> None:
        """Judge this node by the ``verdict`` at ``index``, and halt it if its state is wrong."""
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
            self._machine.guard.check_next(WATCHED_CALLS)
        if is_wrong:
            self._health.divergence = Divergence(verdict.index, tuple(sorted({*suspects, id})), True)
            self._halt(HaltReason.DIVERGED, index)
            self._investigate(self._health.divergence)
        elif suspects:
            known, by_majority = self._health.divergence, agreed is not None
            if known is None or known.over or known.by_majority:  # that one was repaired: another command is to blame
                known = Divergence(0, (), False)
            self._health.divergence = replace(
                known, index=verdict.index, nodes=suspects, by_majority=by_majority, over=False
            )
        elif agreed is not None and self._health.divergence is not None and trusted:
            absent = set(self._raft.configuration.members()) - verdict.digests.keys()
            self._health.divergence = replace(
                self._health.divergence,
                over=self._health.divergence.over or absent.isdisjoint(self._health.divergence.nodes),
            )
        if trusted and own is not None and own == agreed:
            self.checked = max(self.checked, verdict.index)

    def forget(self, index: int) -> None:
        """Start over, because the state was replaced by that of a snapshot of ``index``, which others have checked."""
        self.digester.close()
        self._release_apply()
        newest = self._newest
        if newest.index <= index:
            self._newest, self.settled = Comparison(index, newest.began), index
        else:
            newest.digests[self._raft.id] = newest.verdict = None
        self.checked = max(self.checked, index)
        if self._health.halted is not None and self._machine.guard is not None:
            self.digester.begin(QUERIES, self._machine.guard.find_culprits)
        self.has_work = True

    # --- the cause ----------------------------------------------------------------------------------------------------

    def _investigate(self, found: Divergence) -> None:
        """Hand out the last checked state and the entries after it, once for each divergence.

        Entries beyond `MAX_EVIDENCE` bytes are left out. Both are read at once, because the rebuilding replaces them.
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
            # Two processes rebuild the state. Each holds the evidence, and this one holds it twice.
            if not self.digester.has_headroom(copies=2, extra=4 * (stored + size)):
                self.name("there is not enough free memory to search for the command: try rayraft.check_determinism")
                return
            more = self._raft.log.entries(low, self._raft.config.max_apply_bytes, found.index + 1)
            entries += more
            size += size_of(more)
        self._on_divergence(Evidence(snapshots.load(snapshot).read() if snapshot.index else b"", entries))

    def name(self, culprit: str) -> None:
        """Note which command has caused the divergence."""
        if self._health.divergence is not None and not self._health.divergence.by_query:
            self._health.divergence = replace(self._health.divergence, culprit=culprit)

    # --- the leader's side --------------------------------------------------------------------------------------------

    def propose(self, unchecked: int) -> bool:
        """Propose a digest point or a verdict if one is due. Return whether an entry was proposed.

        Call this only on a leader that may propose. ``unchecked`` is the index of the snapshot that is waiting for a
        comparison, or 0.
        """
        raft, newest = self._raft, self._newest
        term, index = self._proposed
        if term == raft.term and index > raft.log.applied:  # the last one is under way
            return False
        if newest.index > self.settled:
            if not self._have_enough():
                return False
            voters = tuple(sorted(raft.configuration.all_voters() - set(raft.configuration.witnesses)))
            known = {node: digest for node, digest in sorted(newest.digests.items()) if digest is not None}
            data = _encoder.encode(Verdict(newest.index, voters, known))
        elif self._mark_due(unchecked) and self.digester.prepare():  # everyone waits while the leader forks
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
        """Return whether all nodes that can report have done so. Silent ones get about as long as a digest takes."""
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

    # --- a follower's side --------------------------------------------------------------------------------------------

    def _report(self) -> StateDigest | None:
        """Return this node's digest for the leader, again and again until there is a verdict: a message may be lost."""
        raft, newest = self._raft, self._newest
        if newest.index <= self.settled or raft.leader in (NO_NODE, raft.id) or raft.id not in newest.digests:
            return None
        if newest.reported is not None:
            leader, at = newest.reported
            if leader == raft.leader and raft.now - at < raft.config.election_timeout / 2:
                return None
        newest.reported = (raft.leader, raft.now)
        return StateDigest(raft.term, raft.id, raft.leader, newest.index, newest.digests[raft.id] or b"")
