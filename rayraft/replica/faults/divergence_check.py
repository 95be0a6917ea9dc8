"""Comparing replica states at the same index, to detect nondeterministic commands and memory corruption.

The leader periodically appends a *digest point*, a DIGEST entry without data. Every node that stores the state computes
its digest right after that entry and reports it to the leader. The leader then appends the *verdict*, a DIGEST entry
with the reported digests. All nodes therefore see the same results, and each checks its own digest against them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

import msgspec

from rayraft.machine.checks.determinism import Evidence
from rayraft.machine.checks.query_guard import CHECKS_AFTER_DIVERGENCE
from rayraft.machine.hashing.tags import ENUMS_TAG, HAS_ENUMS, IS_PORTABLE, UNTAGGED
from rayraft.machine.protocol import StateMachine
from rayraft.raft.quorum import UNBOUNDED_INDEX, majority
from rayraft.raft.raft import Raft
from rayraft.raft.reads import FOREVER
from rayraft.raft.types import NO_NODE, AnyMessage, Entry, NodeId, StateDigest, total_entry_size
from rayraft.replica.config import ReplicaConfig
from rayraft.replica.faults.divergence import Divergence, TaggedVerdict, Verdict, comparable_part, make_verdict
from rayraft.replica.faults.early_check import SAMPLES_TAG, EarlyCheck
from rayraft.replica.faults.health import HaltReason, StateHealth
from rayraft.replica.memory.forked import ChildFailed
from rayraft.replica.memory.pausing import ApplyPause
from rayraft.replica.memory.state_reader import InlineReader, StateReader
from rayraft.replica.status import Counters
from rayraft.storage.protocol import LogStore, SnapshotStore

# Size limit for the snapshot, and for the entries after it, when searching for the cause.
MAX_REPLAY_ENTRY_BYTES = 256 << 20
DIGEST_WAIT_ELECTION_TIMEOUTS = 10  # election timeouts that the leader waits for the digest of a responsive node
# Seconds between the nodes' digests. Forking 400 MB stalls a node for 30 ms, or 60 ms if two fork on two cores.
DIGEST_STAGGER_SECONDS = 0.15
FAR_BEHIND_ENTRIES = 100  # entries; a node this far behind reaches a digest point late anyway, so it does not wait
EARLY_CHECK_GROWTH_FACTOR = 10  # a new group compares states at each power of this number of entries
CHECK_INTERVAL_SECONDS = 60.0  # seconds between comparisons while the state keeps changing
MAX_DIGEST_TIME_SHARE = 0.002  # maximum fraction of a node's time spent on digests triggered by that interval
# Maximum fraction of its time that a leader with no headroom to fork pauses for digests triggered by entry count.
MAX_PAUSED_TIME_SHARE = 0.1
MUTATING_QUERY_SEARCH_ID = 0  # a pseudo-index that identifies the search for queries that modify the state


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(TaggedVerdict)


@dataclass(slots=True)
class DigestComparison:
    """One node's progress in comparing the replicas' state digests at log ``index``."""

    index: int
    started_at: float
    digest_start_at: float | None = None  # when this node may start its digest; None once started, or without a state
    # This node's digest and, on the leader, the reported ones. None means that the node has no digest.
    digests: dict[NodeId, bytes | None] = field(default_factory=dict)
    tags: dict[NodeId, str] = field(default_factory=dict)  # a missing one is `UNTAGGED`
    is_portable: bool = False  # whether this node's digest would be the same under every tag
    leader_digest_finished_at: float | None = None  # when the leader's own digest finished
    early_verdict: tuple[int, Verdict] | None = None  # a verdict that arrived before this node's digest, with its index
    last_report_sent: tuple[NodeId, float] | None = None  # the leader that this node last sent its digest to, and when


class DivergenceCheck:
    """Detects diverged replicas by comparing this node's state digest with those of the other nodes.

    1. A digest reflects the state right after the digest point and no later entry, however late it is computed.
    2. A node is evaluated only by a digest that this process computed from the state it still has, so `reset` must
       follow every replacement of the state.
    3. ``verified_index`` is the highest digest point at which a majority shared this node's state or, if some nodes
       were not comparable, all the others did. A snapshot at a later index may be incorrect, so the replica neither
       records nor sends it.
    4. Witnesses have no state and do not take part. A new witness may not know its role yet, so the leader ignores its
       reports, and no node evaluates itself before it knows that it is a member.
    5. A digest counts against a node only if a node with the same tag has it too (`rayraft.machine.hashing.tags`). So
       nodes with other packages or another version never overrule it by themselves.
    """

    def __init__(
        self,
        config: ReplicaConfig,
        raft: Raft,
        machine: StateMachine,
        store: LogStore,
        snapshots: SnapshotStore,
        digester: StateReader | InlineReader,
        health: StateHealth,
        pause: ApplyPause,
        counters: Counters,
        send: Callable[[list[AnyMessage]], None],
        halt: Callable[[HaltReason, int], None],
        on_divergence: Callable[[Evidence], None] | None,
    ) -> None:
        self._raft, self._machine, self._store, self._snapshots = raft, machine, store, snapshots
        self._health, self._apply_pause, self._counters = health, pause, counters
        self._send, self._halt = send, halt
        self.digester, self._digested_index = digester, 0
        self._on_divergence = on_divergence
        self.early = EarlyCheck(raft, machine, send)
        self._interval_entries = config.digest_entries  # entries between digest points; 0 disables them
        snapshot_index = store.snapshot().index
        self._last_digest_seconds = 0.0  # duration of this node's last digest as the leader, in seconds
        self._paused_for_last_digest = False  # whether this node paused for its last digest
        self._comparison = DigestComparison(snapshot_index, raft.now)
        self._last_proposed_digest_entry = (0, 0)  # (term, index) of the last DIGEST entry that this node proposed
        self.last_decided_index = snapshot_index  # digest points up to this index have a verdict
        self.staggers = True  # whether the nodes take turns to compute their digests
        self.has_work = False  # whether a comparison or report is in progress
        self.next_check_index = UNBOUNDED_INDEX  # the applied index at which the next digest point is due
        self.next_check_time = FOREVER  # the time at which the next digest point is due
        self._schedule_next_check(snapshot_index)
        self.verified_index = snapshot_index
        self._last_investigated_index = 0  # index of the last divergence that was investigated

    @property
    def divergence(self) -> Divergence | None:
        """Return the most recent divergence, if any."""
        return self._health.divergence

    @property
    def latest_digest_index(self) -> int:
        """Return the latest log index at which the replicas compute state digests."""
        return self._comparison.index

    @property
    def apply_limit(self) -> int:
        """Return the last index that may be applied until this node has started its digest."""
        return UNBOUNDED_INDEX if self._comparison.digest_start_at is None else self.latest_digest_index

    def compare(self) -> None:
        """Collect this node's finished state digest. On the leader, also investigate a mismatch with no majority."""
        self._poll_digester()
        divergence = self._health.divergence
        self.early.report(divergence)
        if divergence is not None and not divergence.by_majority and not divergence.culprit and self._raft.is_leader:
            self._investigate_divergence(divergence)

    def send_digest(self) -> None:
        """Start or report this node's digest, and update ``has_work``."""
        self._start_digest_if_due()
        if (report := self._due_digest_report()) is not None:
            self._send([report])
        # For this node's slot or for the verdict.
        waits = self._comparison.digest_start_at is not None or self.latest_digest_index > self.last_decided_index
        self.has_work = waits or self.digester.busy or self._health.divergence is not None

    def _schedule_next_check(self, index: int) -> None:
        """Schedule the next state comparison, counting from the last DIGEST entry at ``index``.

        A new group compares early, because one with few commands could take months to reach `_interval_entries`
        entries.
        """
        early = EARLY_CHECK_GROWTH_FACTOR ** len(str(index))  # the next power of ten
        self._interval_start_index = index
        if self._interval_entries:
            self.next_check_index = min(
                index + self._interval_entries, early if early < self._interval_entries else UNBOUNDED_INDEX
            )
            self.next_check_time = self._comparison.started_at + max(
                CHECK_INTERVAL_SECONDS, self._last_digest_seconds / MAX_DIGEST_TIME_SHARE
            )

    # --- log entries --------------------------------------------------------------------------------------------------

    def on_digest_entry(self, entry: Entry) -> None:
        """Process a committed DIGEST entry."""
        if self._raft.is_witness:
            return
        self.has_work = True
        if entry.data:
            self._schedule_next_check(entry.index)
            verdict = _decoder.decode(entry.data)
            # Otherwise a second leader has appended a verdict for the same point.
            if verdict.index > self.last_decided_index:
                self.last_decided_index = verdict.index
                self._evaluate_verdict(entry.index, verdict)
            return
        self._comparison = DigestComparison(entry.index, self._raft.now)
        self._schedule_next_check(entry.index)
        # A node that paused at every digest point in a backlog might never catch up.
        skips = self._raft.log.commit - entry.index > self._interval_entries and self.digester.would_pause()
        if self._health.halted is None and not skips:
            self._delay_digest(self._digest_start_position() * DIGEST_STAGGER_SECONDS)
            self._start_digest_if_due()
        else:
            self._comparison.digests[self._raft.id] = None

    def _digest_start_position(self) -> int:
        """Return this node's position in the order in which the nodes start computing their state digests."""
        raft, configuration = self._raft, self._raft.configuration
        if raft.leader in (NO_NODE, raft.id) or raft.id not in configuration.members():
            return 0
        if not self.staggers or raft.log.commit - self.latest_digest_index > FAR_BEHIND_ENTRIES:
            return 0
        followers = sorted(configuration.all_voters() - {raft.leader, *configuration.witnesses})
        halves = [len(half) for half in (configuration.voters, configuration.outgoing) if half]
        at_once = max(1, min(half - majority(half) for half in halves))
        return 1 + (followers.index(raft.id) // at_once if raft.id in followers else 0)

    def _delay_digest(self, seconds: float) -> None:
        self._comparison.digest_start_at, self._raft.apply_limit = self._raft.now + seconds, self.latest_digest_index

    def _lift_apply_limit(self) -> None:
        self._comparison.digest_start_at, self._raft.apply_limit = None, self._apply_pause.last_applicable_index

    def _start_digest_if_due(self) -> None:
        """Start the state digest once this node's start time has come. A newly elected leader does not wait."""
        turn = self._comparison.digest_start_at
        if turn is not None and (self._raft.now >= turn or self._raft.is_leader):
            self._lift_apply_limit()
            self._digested_index, pauses = self.latest_digest_index, self._apply_pause.pause_count
            if tag := self._machine.digest_tag:
                self._comparison.tags[self._raft.id] = tag
            self.digester.start(self._machine.tagged_digest, self._apply_pause.at(self._digested_index))
            self._paused_for_last_digest = self._apply_pause.pause_count > pauses

    def _poll_digester(self) -> None:
        """Collect this node's finished state digest, and compare it with the other digests if they have arrived."""
        try:
            if (digest := self.digester.poll()) is None:
                return
        except ChildFailed:  # the state has moved on, so this index gets no digest
            digest = b""
        index = self._digested_index
        if index == MUTATING_QUERY_SEARCH_ID:
            self._on_mutating_query_search_done(digest)
            return
        self._counters.digests += bool(digest)
        newest = self._comparison
        if index == newest.index:
            if digest:
                digest, flags = digest[:-1], digest[-1]
                newest.is_portable = bool(flags & IS_PORTABLE)
                if flags & HAS_ENUMS:
                    newest.tags.setdefault(self._raft.id, ENUMS_TAG)
            newest.digests[self._raft.id] = digest or None
            waiting, newest.early_verdict = newest.early_verdict, None
            if waiting is not None:
                self._evaluate_verdict(*waiting)

    def _on_mutating_query_search_done(self, result: bytes) -> None:
        guard = self._machine.queries.guard
        cause = guard.flag_mutating_queries(result) if result and guard is not None else ""
        if cause and self._health.divergence is not None:
            self._health.divergence = replace(self._health.divergence, culprit=cause, by_query=True)

    def _evaluate_verdict(self, index: int, verdict: Verdict) -> None:
        """Compare this node's state digest with those in ``verdict``, and stop serving if its state is incorrect."""
        newest, id, trusted = self._comparison, self._raft.id, self._health.halted is None
        own = None
        if verdict.index == newest.index and id in self._raft.configuration.members():
            if id not in newest.digests and self.digester.busy:
                newest.early_verdict = (index, verdict)
                return
            own = newest.digests.get(id)
        verdict, is_partial = comparable_part(verdict, newest.tags.get(id, self._machine.digest_tag), own)
        agreed = verdict.majority_digest()
        suspects = verdict.suspects() if len(set(verdict.digests.values())) > 1 else ()
        is_wrong = own is not None and agreed is not None and own != agreed
        if (is_wrong or suspects) and self._machine.queries.guard is not None:
            self._machine.queries.guard.check_upcoming_calls(CHECKS_AFTER_DIVERGENCE)
        if is_wrong:
            self._health.divergence = Divergence(verdict.index, tuple(sorted({*suspects, id})), True)
            self._halt(HaltReason.DIVERGED, index)
            self._investigate_divergence(self._health.divergence)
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
        is_undisputed = is_partial and set(verdict.digests.values()) <= {own}
        if trusted and own is not None and (own == agreed or is_undisputed):
            self.verified_index = max(self.verified_index, verdict.index)

    def reset(self, index: int) -> None:
        """Start over after the state was replaced from a snapshot at ``index`` that other nodes have verified."""
        self.digester.cancel()
        self._lift_apply_limit()
        newest = self._comparison
        if newest.index <= index:
            self._comparison, self.last_decided_index = DigestComparison(index, newest.started_at), index
        else:
            newest.digests[self._raft.id] = newest.early_verdict = None
        self.verified_index = max(self.verified_index, index)
        if self._health.halted is not None and self._machine.queries.guard is not None:
            self._digested_index = MUTATING_QUERY_SEARCH_ID
            self.digester.start(self._machine.queries.guard.find_mutating_queries, pause=None)  # it modifies the state
        self.has_work = True

    # --- finding the cause --------------------------------------------------------------------------------------------

    def _investigate_divergence(self, divergence: Divergence) -> None:
        """Pass the last verified state and later entries to the callback that finds the cause, once per divergence.

        Entries beyond `MAX_REPLAY_ENTRY_BYTES` are omitted. Everything is read immediately, because the rebuild
        replaces it.
        """
        if self._on_divergence is None or divergence.index == self._last_investigated_index:
            return
        self._last_investigated_index = divergence.index
        snapshots, snapshot = self._snapshots, self._store.snapshot()
        stored = snapshots.size(snapshot) if snapshot.index else 0
        if snapshot.index and snapshots.has_files(snapshot):
            self.record_cause("a state on disk is not searched for the command. Try rayraft.check_determinism")
            return
        if stored > MAX_REPLAY_ENTRY_BYTES:
            self.record_cause("the state is too large to search for the command")
            return
        entries, size = list[Entry](), 0
        while (low := snapshot.index + 1 + len(entries)) <= divergence.index and size < MAX_REPLAY_ENTRY_BYTES:
            # Two processes replay the state. Each holds the evidence, and this process holds it twice.
            if not self.digester.has_headroom(copies=2, extra=4 * (stored + size)):
                self.record_cause(
                    "there is not enough free memory to search for the command. Try rayraft.check_determinism"
                )
                return
            more = self._raft.log.entries(low, self._raft.config.max_apply_bytes, divergence.index + 1)
            entries += more
            size += total_entry_size(more)
        self._on_divergence(Evidence(snapshots.load(snapshot).read() if snapshot.index else b"", entries))

    def record_cause(self, cause: str) -> None:
        """Record which command caused the divergence."""
        if self._health.divergence is not None and not self._health.divergence.by_query:
            self._health.divergence = replace(self._health.divergence, culprit=cause)

    # --- leader -------------------------------------------------------------------------------------------------------

    def propose(self, unchecked: int) -> bool:
        """Propose an entry that starts a state comparison or records its result, if due. Return whether one was.

        Call this only on a leader that may propose. ``unchecked`` is the index of the snapshot that is waiting for a
        comparison, or 0.
        """
        raft, newest = self._raft, self._comparison
        term, index = self._last_proposed_digest_entry
        if term == raft.term and index > raft.log.applied:  # the previous entry is still in flight
            return False
        if newest.index > self.last_decided_index:
            if not self._has_enough_digests():
                return False
            voters = tuple(sorted(raft.configuration.all_voters() - set(raft.configuration.witnesses)))
            known = {
                node: (newest.tags.get(node, UNTAGGED), digest)
                for node, digest in sorted(newest.digests.items())
                if digest is not None
            }
            data = _encoder.encode(make_verdict(newest.index, voters, known))
        elif self._is_check_due(unchecked):
            data = b""
        else:
            return False
        self._last_proposed_digest_entry = (raft.term, raft.propose_digest(data))
        return True

    def _is_check_due(self, unchecked: int) -> bool:
        if not self._interval_entries:
            return False
        applied = self._raft.log.applied
        if unchecked > max(self.verified_index, self._comparison.index):
            return True
        if applied >= self.next_check_index:
            return (
                not self._paused_for_last_digest
                or self._raft.now >= self._comparison.started_at + self._last_digest_seconds / MAX_PAUSED_TIME_SHARE
            )
        return self._raft.now >= self.next_check_time and applied > self._interval_start_index

    def _has_enough_digests(self) -> bool:
        """Return whether every responsive node has reported its state digest, or the grace period has passed."""
        raft = self._raft
        now, timeout = raft.now, raft.config.election_timeout
        newest = self._comparison
        if newest.leader_digest_finished_at is None:
            if self.digester.busy:
                return False
            newest.leader_digest_finished_at = now
            self._last_digest_seconds = now - newest.started_at
        grace_period = max(
            DIGEST_WAIT_ELECTION_TIMEOUTS * timeout, 2 * (newest.leader_digest_finished_at - newest.started_at)
        )
        if now - newest.leader_digest_finished_at >= grace_period:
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

    def on_digest_report(self, message: StateDigest) -> None:
        progress = self._raft.progress.get(message.src)
        if message.tagged is not None and message.tagged[0] == SAMPLES_TAG:
            self.early.on_samples(message.src, message.tagged[1])
        elif message.index == self.latest_digest_index and progress is not None and not progress.witness:
            self._comparison.tags[message.src], digest = message.tagged or (UNTAGGED, message.digest)
            self._comparison.digests[message.src] = digest or None

    # --- follower -----------------------------------------------------------------------------------------------------

    def _due_digest_report(self) -> StateDigest | None:
        """Return this node's state digest message if it is due. It is resent until the comparison is decided."""
        raft, newest = self._raft, self._comparison
        if (
            newest.index <= self.last_decided_index
            or raft.leader in (NO_NODE, raft.id)
            or raft.id not in newest.digests
        ):
            return None
        if newest.last_report_sent is not None:
            leader, at = newest.last_report_sent
            if leader == raft.leader and raft.now - at < raft.config.election_timeout / 2:
                return None
        newest.last_report_sent = (raft.leader, raft.now)
        digest, tag = newest.digests[raft.id] or b"", newest.tags.get(raft.id)
        untagged = digest if not tag or self._may_report_untagged() else b""
        return StateDigest(raft.term, raft.id, raft.leader, newest.index, untagged, (tag, digest) if tag else None)

    def _may_report_untagged(self) -> bool:
        """Return whether a leader that predates tags may count this node's digest.

        It gets enough digests to verify its snapshots, but too few to overrule anyone (invariant 5).
        """
        raft = self._raft
        voters = raft.configuration.all_voters() - set(raft.configuration.witnesses)
        return self._comparison.is_portable and raft.id in sorted(voters - {raft.leader})[: majority(len(voters)) - 1]
