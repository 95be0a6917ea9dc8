"""The safety invariants, each checked at the side effect that would violate it.

Numbers in parentheses refer to the invariants in the design.

- election safety: each term has at most one leader.
- one vote per term: each node votes for at most one candidate per term, even across restarts.
- leader append-only: a leader never overwrites an entry in its own log.
- log matching: entries with the same index and term are identical in all logs, and so are the terms of their
  predecessors. By induction, the logs share the same prefix.
- leader completeness: a leader's log contains every entry committed in an earlier term. The nodes that lack a committed
  entry never form a quorum, so every quorum includes a node with all committed entries.
- commit rule: a leader commits only up to an entry from its own term that a quorum has synced.
- terms: every term begins with a candidate that votes for itself.
- configurations (8): the latest configuration in a log is in effect, and each of its quorums overlaps every quorum of
  the previous one. A leader appends a configuration only after the previous one and an entry from the leader's own term
  are committed. Only voters count toward a quorum.
- witness: a witness stores no data, never leads and never applies a command.
- removed nodes: a member that has seen a removal does not accept a new term from the removed node.
- state machine safety: every node applies the same entries in order, without gaps, and produces the same replies. A
  node that cannot load an argument stops (12).
- reference replay: replies and the final state match `ReferenceModel`, which shares no code with the state machine.
- durable before ack: a node sends a message only after syncing the term, vote or entries that the message vouches for.
- monotonic: the term, commit index and applied index never decrease, and a restart never goes below the durable values.
- linearizable reads: a read sees everything that was committed on any node when the read began, whether it is served by
  ReadIndex, under a lease or by a follower.
- stale reads: a stale read is linearizable, or sees everything that was committed ``max_age`` before its reply.
- lease: while a leader holds a lease, no later term has a leader.
- linearizable history: a single order of the operations explains all replies (checked at the end of a run).
- log time: between two commands in a log, log time never advances faster than the fastest clock. A new leader continues
  from the previous leader's last heartbeat, if it received one from the leader that wrote last.
- timers: `ReferenceModel` checks that a call scheduled with `rayraft.after` runs once, and not before it is due.
- exactly once: `ReferenceModel` checks every (session, sequence number), and a client always gets the first reply.
  Sessions expire only by log time.
- repairs: a command is skipped only if no node has applied it, and then all nodes skip it.
- snapshot: a snapshot is taken at a committed index, and its state and sessions match the model at that index.
- replay (15): a node refuses to replay a command with other packages, and only then (`packages.py`).
- planned stop: no command follows the snapshot for a stop (`stops.py`).
- damage: checksums detect every flipped bit and torn record, and no process starts from a corrupt disk.
- lost disk: a node runs and sends messages only from its original disk.
- wrong disk: an old copy of a disk takes no part once its machine or a peer has shown that it is old.
- false alarm: a node with the right disk is never refused, and its group is never stopped.
- growing tokens: a restored group's fencing tokens are greater than all tokens of earlier groups.
- acknowledged writes: every write whose reply promised durability is in the final state (checked at the end of a run).
"""

import sys
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from rayraft.lab.simulation.checks.log_time import LogTimeChecker
from rayraft.lab.simulation.checks.model import comparable_result, model_after
from rayraft.lab.simulation.checks.quorums import is_quorum, quorums_overlap
from rayraft.lab.simulation.disk import SimulatedLog
from rayraft.lab.simulation.images import GroupImage, effect_of
from rayraft.lab.simulation.plan import Feature
from rayraft.machine.calls import decode_call, decode_results
from rayraft.machine.protocol import Replies
from rayraft.machine.wire.requests import (
    ARCHIVE_SESSION,
    NEW_SESSION,
    TIMER_SESSION,
    Consistency,
    query_header,
    query_packet,
    request_header,
    unpack_calls,
)
from rayraft.raft.membership import decode_configuration
from rayraft.raft.raft import Raft
from rayraft.raft.repairs import Repair, decode_repair
from rayraft.raft.types import (
    NO_NODE,
    AnyMessage,
    AppendEntries,
    AppendResponse,
    Configuration,
    Entry,
    EntryKind,
    Heartbeat,
    InstallSnapshot,
    NodeId,
    RequestVote,
    SnapshotMeta,
    VoteResponse,
)
from rayraft.storage.protocol import LogStore

if TYPE_CHECKING:
    from rayraft.lab.simulation.node import CheckedMachine, Node
    from rayraft.lab.simulation.world import World

_LEADER_MESSAGES = (AppendEntries, Heartbeat, InstallSnapshot)


class InvariantViolated(AssertionError):
    """An invariant was violated. ``name`` is one of the names in the module docstring.

    ``event_count`` and ``time`` give the position in the simulation, in events and seconds. ``trace`` is the group's
    event trace.
    """

    def __init__(self, name: str, message: str, world: World) -> None:
        self.name, self.trace = name, world.trace
        self.event_count, self.time = world.scheduler.events, world.scheduler.now
        super().__init__(f"{name}: {message} (event {self.event_count}, {self.time:.4f} s)")


@dataclass(slots=True)
class ObservedNodeState:
    """The last observed state of one node."""

    original_disk: SimulatedLog  # the node's original disk
    committed_configuration: Configuration  # the latest configuration that the node has seen committed
    configuration: Configuration
    term: int = 0
    commit: int = 0
    applied: int = 0
    last_leader_term: int = 0  # the last term in which the node was leader
    current_leader_term: int = 0  # the node's term if it was leader at the end of its last iteration, otherwise 0
    match_indexes: dict[NodeId, int] = field(default_factory=dict)  # as leader, the match index of each follower
    synced_term: int = 0  # the highest synced term; a restart must not go below it


class Invariants:
    """Checks Raft's safety invariants across all simulated nodes. Each hook raises InvariantViolated on failure."""

    def __init__(self, world: World, image: GroupImage) -> None:
        """Extend ``world.history``, which ``image`` has passed on from earlier launches of the group."""
        self._history = history = world.history
        self.model = model_after(world.plan, history)
        self.fail = world.fail
        self.leader_by_term: dict[int, NodeId] = {}
        self._world, self._use = world, world.trace.coverage.on_use
        self._inherited_index, self._highest_old_token = len(history.entries), image.highest_old_token
        self._inherited_term = max(disk.log.hard_state().term for disk in image.disks)
        self._nodes = world.nodes
        self._observed_node_states: dict[NodeId, ObservedNodeState] = {}
        self.configurations = list(image.configurations)  # committed configurations, with their indexes
        self._candidates_by_term: dict[int, set[NodeId]] = {0: set()}  # the candidates in each term
        self._accepted_terms = {0}  # terms that some node accepted from a legitimate candidate
        self._votes: dict[tuple[NodeId, int], NodeId] = {}
        self._entries: dict[tuple[int, int], tuple[Entry, int]] = {}  # (entry, previous term) by (index, term)
        self._committed_entry_terms = [entry.term for entry in history.entries]
        self._terms_at_commit = [0] * self._inherited_index  # the term in which each entry was committed
        self._commit_times = [world.now] * self._inherited_index  # the time at which each entry was committed
        self._state_digest_by_index: dict[int, bytes] = {}
        self.log_time_checker = LogTimeChecker(world, self._committed_entry_terms)

    def register_node(self, node: Node, log: LogStore) -> None:
        """Start to observe a node, whose disk is about to be filled with ``log``."""
        for entry in () if node.witness else log.entries(log.first_index(), log.last_index() + 1, 1 << 60):
            self._entries[entry.index, entry.term] = entry, log.term(entry.index - 1)
        self.log_time_checker.update_elapsed_time()
        configuration = node.store.snapshot().configuration
        self._observed_node_states[node.id] = ObservedNodeState(node.store, configuration, configuration)

    @property
    def configuration(self) -> Configuration:
        """The latest configuration that any node has committed."""
        return self.configurations[-1][1]

    @property
    def highest_commit_index(self) -> int:
        """The highest commit index that any node has reached."""
        return len(self._committed_entry_terms)

    # --- disk ---------------------------------------------------------------------------------------------------------

    def before_write(self, log: SimulatedLog, entries: Sequence[Entry]) -> None:
        if not entries:
            return
        first, node = entries[0].index, self._nodes[log.node]
        raft = node.raft
        if raft is not None and raft.is_leader and first <= log.last_index():
            raise self.fail("leader append-only", f"leader {log.node} overwrote its own entry at index {first}")
        if raft is not None and first <= raft.log.durable_index:
            raise self.fail("durable before ack", f"node {log.node} counted entry {first} before writing it")
        if (
            first <= min(self.highest_commit_index, log.last_index())
            and log.term(first) == self._committed_entry_terms[first - 1]
        ):
            # This node is dropping a committed entry.
            self._check_entry_in_every_quorum(first, self.configuration, without=log.node)
        if node.witness:
            self._use(Feature.WITNESSES)
            for entry in entries:
                self._check_witness_entry(log.node, entry)
            return
        self._check_new_entries(node, entries, log.term(first - 1))

    def _check_new_entries(self, node: Node, entries: Sequence[Entry], before: int) -> None:
        """Check the entries that a node has appended after an entry of term ``before``."""
        raft = node.raft
        for entry in entries:
            if entry.kind is EntryKind.CONFIGURATION and raft is not None and raft.is_leader:
                self._check_configuration_change(raft, entry)
            if (entry.index, entry.term) not in self._entries:
                self.log_time_checker.before_write(node, entry, before)
            known = self._entries.setdefault((entry.index, entry.term), (entry, before))
            if known[1] != before or (known[0] is not entry and known[0] != entry):
                raise self.fail("log matching", f"node {node.id} wrote {entry} after term {before}; expected {known}")
            before = entry.term

    def _check_witness_entry(self, node: NodeId, entry: Entry) -> None:
        if entry.data and entry.kind is not EntryKind.CONFIGURATION:
            raise self.fail("witness", f"witness {node} stored the data of {entry}")
        known = self._entries.get((entry.index, entry.term))
        if (known is None and entry.term > self._inherited_term) or (known and known[0].kind is not entry.kind):
            raise self.fail("witness", f"witness {node} stored {entry}, which no full node has written")

    def _check_configuration_change(self, raft: Raft, entry: Entry) -> None:
        """Check that a membership change appended by a leader is safe (design invariant 8).

        The previous configuration and an entry from the leader's term must be committed, and the quorums of the two
        configurations must overlap.
        """
        if entry.term != raft.term:
            return
        known = raft.log.configurations
        before = [index for index in known.entry_indexes if index < entry.index][-1]
        if before > raft.log.commit or raft.log.term(raft.log.commit) not in (None, raft.term):
            raise self.fail(
                "configurations",
                f"leader {raft.id} changed the membership at index {entry.index} before committing both the change "
                f"at index {before} and an entry from its own term; the commit index is {raft.log.commit}",
            )
        if not quorums_overlap(known.in_effect_at(before), decode_configuration(entry.data)):
            raise self.fail(
                "configurations",
                f"quorums do not overlap: leader {raft.id} changed {known.in_effect_at(before)} to {entry}",
            )

    def _check_entry_in_every_quorum(self, index: int, configuration: Configuration, without: NodeId = NO_NODE) -> None:
        term = self._committed_entry_terms[index - 1]
        lacking = [
            node.id
            for node in self._nodes.values()
            if not node.disk_damage and (node.id == without or not node.store.has_synced(index, term))
        ]
        if is_quorum(configuration, lacking):
            raise self.fail("leader completeness", f"nodes {lacking} form a quorum and lack committed entry {index}")

    def before_compact(self, log: SimulatedLog, snapshot: SnapshotMeta) -> None:
        """Before the log is compacted, check that the snapshot records the membership in effect at its index."""
        expected = next(one for index, one in reversed(self.configurations) if index <= snapshot.index)
        if snapshot.configuration != expected:
            raise self.fail("configurations", f"node {log.node} stored {snapshot}, but the configuration is {expected}")

    def on_background_sync(self) -> None:
        self._use(Feature.BACKGROUND_SYNC)

    def after_sync(self, log: SimulatedLog) -> None:
        state, memory = log.durable_hard_state, self._observed_node_states[log.node]
        if state.term < memory.synced_term:
            raise self.fail("monotonic", f"node {log.node} stored term {state.term} after {memory.synced_term}")
        memory.synced_term = state.term
        if state.vote != NO_NODE:
            self._check_vote(log.node, state.term, state.vote)

    def _check_vote(self, node: NodeId, term: int, vote: NodeId) -> None:
        known = self._votes.setdefault((node, term), vote)
        if known != vote:
            raise self.fail("one vote per term", f"node {node} voted for both {known} and {vote} in term {term}")

    # --- messages -----------------------------------------------------------------------------------------------------

    def before_send(self, log: SimulatedLog, message: AnyMessage) -> None:
        durable, src, term = log.durable_hard_state, log.node, message.term
        if log is not self._observed_node_states[src].original_disk:
            raise self.fail("lost disk", f"node {src} sent {message} while running from the wrong disk")
        if type(message) in _LEADER_MESSAGES:
            if self.leader_by_term.get(term) != src:
                self._check_single_leader(src, term)
        elif isinstance(message, AppendResponse):
            if message.success and message.index >= (dirty := min(log.first_unsynced_index, log.last_index() + 1)):
                raise self.fail("durable before ack", f"{message} was sent with only entries below {dirty} synced")
            if message.success and term < durable.term and durable.vote != src:
                raise self.fail("durable before ack", f"{message} was sent after term {durable.term} was synced")
        elif isinstance(message, (RequestVote, VoteResponse)):
            if message.pre_vote:
                return
            if isinstance(message, RequestVote):
                self._candidates_by_term.setdefault(term, set()).add(src)
                self._check_vote_durable(log, message, src)
            elif message.granted:
                self._check_vote_durable(log, message, message.dst)
        if durable.term < term:
            raise self.fail("durable before ack", f"{message} was sent with only term {durable.term} synced")

    def _check_vote_durable(self, log: SimulatedLog, message: AnyMessage, vote: NodeId) -> None:
        self._check_vote(log.node, message.term, vote)
        if log.durable_hard_state.term == message.term and log.durable_hard_state.vote != vote:
            raise self.fail("durable before ack", f"{message} was sent with only {log.durable_hard_state} synced")

    def _check_single_leader(self, node: NodeId, term: int) -> None:
        if self._nodes[node].witness:
            raise self.fail("witness", f"witness {node} is leader in term {term}")
        known = self.leader_by_term.setdefault(term, node)
        if known != node:
            raise self.fail("election safety", f"nodes {known} and {node} are both leader in term {term}")

    # --- node state after each iteration ------------------------------------------------------------------------------

    def after_start(self, raft: Raft, stored: SimulatedLog) -> None:
        """Check that a restarted node uses its original disk and has restored its stored term and commit index."""
        node, memory = raft.id, self._observed_node_states[raft.id]
        if stored is not memory.original_disk:
            raise self.fail("lost disk", f"node {node} started from a disk other than its original one")
        if raft.term < memory.synced_term:
            raise self.fail("monotonic", f"node {node} started in term {raft.term} after {memory.synced_term}")
        least = max(stored.snapshot().index, min(stored.hard_state().commit, stored.last_index()))
        if raft.log.commit < least or raft.log.applied != stored.snapshot().index:
            raise self.fail(
                "monotonic", f"node {node} started with commit index {raft.log.commit}, but {least} was stored"
            )
        if raft.log.applied != memory.applied:
            raise self.fail(
                "snapshot",
                f"node {node} started at index {raft.log.applied}, but its state machine is at {memory.applied}",
            )
        memory.term, memory.commit = raft.term, raft.log.commit
        # The stored commit index may be older.
        memory.committed_configuration = raft.log.configurations.in_effect_at(raft.log.commit)
        memory.match_indexes.clear()
        self._check_active_configuration(raft, memory)

    def after_turn(self, raft: Raft, *, completed: bool) -> bool:
        """Check a node after an iteration, and return whether it has just become leader.

        ``completed`` is False if the process crashed during the iteration.
        """
        node, memory = raft.id, self._observed_node_states[raft.id]
        term, log, leads = raft.term, raft.log, raft.is_leader
        if term < memory.term or log.commit < memory.commit:
            raise self.fail(
                "monotonic",
                f"node {node} went from term {memory.term}, commit {memory.commit} to term {term}, commit {log.commit}",
            )
        if term > memory.term:
            self._check_new_term(raft, memory)
            memory.match_indexes.clear()
        memory.term = term
        if raft.configuration is not memory.configuration and completed and log.write_issued_index == log.last:
            self._check_active_configuration(raft, memory)
        newly_elected = leads and memory.last_leader_term != term
        if leads:
            if raft.syncing:  # the entries that were proposed meanwhile are not written yet
                unwritten = log.entries(log.write_issued_index + 1, sys.maxsize)
                self._check_new_entries(self._nodes[node], unwritten, log.term(log.write_issued_index) or 0)
            self._check_match_monotonic(raft, memory)
            if newly_elected:
                memory.last_leader_term = term
                self._check_new_leader(raft)
            if raft.config.max_clock_drift is not None:
                self._check_lease(raft, newly_elected=newly_elected, completed=completed)
        if log.commit > memory.commit:
            self._check_commit(raft)
        memory.committed_configuration = log.configurations.in_effect_at(log.commit)
        memory.current_leader_term = term if leads else 0
        return newly_elected

    def _check_new_leader(self, raft: Raft) -> None:
        self._check_single_leader(raft.id, raft.term)
        if (
            raft.id
            not in raft.configuration.all_voters() | raft.log.configurations.in_effect_at(raft.log.commit).all_voters()
        ):
            raise self.fail("configurations", f"node {raft.id} is leader in term {raft.term} but is not a voter")
        self._check_leader_completeness(raft, bisect_left(self._terms_at_commit, raft.term))

    def _check_lease(self, raft: Raft, *, newly_elected: bool, completed: bool) -> None:
        node, newest = raft.id, max(self.leader_by_term)
        superseded = completed and raft.term < newest  # a process that crashed mid-iteration may have a stale time
        if superseded and raft.leading is not None and raft.leading.holds_lease(raft.now):
            raise self.fail("lease", f"leader {node} of term {raft.term} holds a lease, but term {newest} has a leader")
        for old in self._world.leaders if newly_elected else ():
            if old.term < raft.term and holds_lease(old, self._nodes[old.id].clock_now()):
                raise self.fail(
                    "lease",
                    f"node {node} is leader in term {raft.term} while node {old.id} holds a lease in term {old.term}",
                )

    def _check_match_monotonic(self, raft: Raft, memory: ObservedNodeState) -> None:
        known = memory.match_indexes
        for other, progress in raft.progress.items():
            match, before = progress.match, known.get(other, 0)
            if match < before:
                raise self.fail("monotonic", f"leader {raft.id}'s match index for node {other} fell below {before}")
            known[other] = match

    def _check_new_term(self, raft: Raft, memory: ObservedNodeState) -> None:
        node, term = raft.id, raft.term
        if term <= self._inherited_term:
            return
        if raft.vote == node:
            self._candidates_by_term.setdefault(term, set()).add(node)
            return
        candidates = self._candidates_by_term.get(term)
        if candidates is None:
            raise self.fail("terms", f"node {node} is in term {term}, which had no candidate")
        if term not in self._accepted_terms:
            if all(is_former_member(candidate, memory.committed_configuration) for candidate in candidates):
                raise self.fail("removed nodes", f"node {node} accepted term {term} from removed nodes {candidates}")
            self._accepted_terms.add(term)

    def _check_active_configuration(self, raft: Raft, memory: ObservedNodeState) -> None:
        """Check that the configuration a node has switched to is the latest one on its disk."""
        newest = self._nodes[raft.id].store.configurations()[-1]
        if raft.configuration != newest:
            raise self.fail("configurations", f"node {raft.id} uses {raft.configuration}, but its disk has {newest}")
        memory.configuration = raft.configuration

    def _check_leader_completeness(self, raft: Raft, upto: int) -> None:
        """Check that a leader has all committed entries up to ``upto``. By log matching, the last one suffices."""
        if upto and upto >= raft.log.first_index() - 1 and raft.log.term(upto) != self._committed_entry_terms[upto - 1]:
            raise self.fail(
                "leader completeness",
                f"leader {raft.id} of term {raft.term} lacks entry {upto} of term "
                f"{self._committed_entry_terms[upto - 1]}",
            )

    def _check_commit(self, raft: Raft) -> None:
        """Check that a node's new commit index follows Raft's commit rule and agrees with the other nodes."""
        node, memory = raft.id, self._observed_node_states[raft.id]
        index, known = raft.log.commit, len(self._committed_entry_terms)
        memory.commit = index
        term = raft.log.term(index)
        if term is None:
            raise self.fail("commit rule", f"node {node} committed index {index}, which is not in its log")
        if index <= known:
            if self._committed_entry_terms[index - 1] != term:
                raise self.fail("state machine safety", f"node {node} committed a different entry at index {index}")
            return
        # In one iteration, a node can commit, see a later term and, if its own vote is a quorum, be reelected.
        if raft.is_leader and term not in (raft.term, memory.current_leader_term):
            raise self.fail("commit rule", f"leader {node} of term {raft.term} committed entry {index} of term {term}")
        configuration = self._check_synced_by_quorum(index, term, raft)
        if raft.is_leader and not memory.original_disk.has_synced(index, term):
            raise self.fail("commit rule", f"leader {node} committed entry {index} before it had synced it")
        for i in range(known + 1, index + 1):
            of_entry = raft.log.term(i)
            if of_entry is None:
                raise self.fail("snapshot", f"node {node} has a snapshot covering uncommitted index {i}")
            self._committed_entry_terms.append(of_entry)
            self._terms_at_commit.append(term)
            self._commit_times.append(self._world.now)
            self._history.entries.append(entry := self._entries[i, of_entry][0])
            if entry.kind is EntryKind.CONFIGURATION:
                self.configurations.append((i, decode_configuration(entry.data)))
            elif entry.kind is EntryKind.REPAIR:
                self._check_repair(node, decode_repair(entry.data))
        self._check_entry_in_every_quorum(index, configuration)
        for leader in self._world.leaders:
            if leader.term > term:
                self._check_leader_completeness(leader, index)

    def _check_repair(self, node: NodeId, repair: Repair) -> None:
        if repair.skipped is None:
            return
        skipped = self.model.skipped_commands.setdefault(repair.index, set())
        if repair.skipped not in skipped and repair.index < len(self._history.states):
            raise self.fail("repairs", f"node {node} committed {repair}, but another node has applied that entry")
        skipped.add(repair.skipped)

    def _check_synced_by_quorum(self, index: int, term: int, raft: Raft) -> Configuration:
        """Check that a quorum has synced an entry, and return that quorum's configuration.

        This is the configuration at ``index`` or a later one in the same log. A disk that was lost afterward still
        counts with the entries it had, because its node never votes again.
        """
        holders = [
            node for node, memory in self._observed_node_states.items() if memory.original_disk.has_synced(index, term)
        ]
        known = raft.log.configurations
        for configuration in (
            known.in_effect_at(index),
            *(known.in_effect_at(later) for later in known.entry_indexes if later > index),
        ):
            if is_quorum(configuration, holders):
                return configuration
        raise self.fail("commit rule", f"entry {index} of term {term} is committed, but only {holders} synced it")

    # --- state machine ------------------------------------------------------------------------------------------------

    def before_apply(self, node: NodeId, entry: Entry) -> None:
        memory, raft = self._observed_node_states[node], self._nodes[node].raft
        assert raft is not None
        if raft.log.commit > memory.commit:
            self._check_commit(raft)
        index = entry.index
        if self._nodes[node].witness:
            if entry.data and entry.kind is EntryKind.COMMAND:
                raise self.fail("witness", f"witness {node} applied {entry}")
            memory.applied = max(memory.applied, memory.original_disk.snapshot().index)
        if index != memory.applied + 1:
            raise self.fail("state machine safety", f"node {node} applied index {index} after {memory.applied}")
        if index > self.highest_commit_index or self._committed_entry_terms[index - 1] != entry.term:
            raise self.fail("state machine safety", f"node {node} applied {entry}, which is not committed")
        known = self._history.entries[index - 1]
        is_restored = index <= self._inherited_index and effect_of(known) == effect_of(entry)
        if known is not entry and known != entry and not is_restored and not self._nodes[node].witness:
            raise self.fail("state machine safety", f"node {node} applied {entry}, but {known} is committed")

    def after_apply(self, node: NodeId, entry: Entry, replies: Replies) -> None:
        index = self._observed_node_states[node].applied = entry.index
        if self._nodes[node].witness:
            if replies:
                raise self.fail("witness", f"witness {node} replied with {replies}")
            return
        if index == len(self._history.states):
            self._on_first_apply(self._nodes[node], entry, replies)
        elif not self.model.replies_equal(self._history.states[index].replies, replies):
            raise self.fail(
                "state machine safety", f"node {node} produced different replies at index {index}: {replies}"
            )

    def _on_first_apply(self, node: Node, entry: Entry, replies: Replies) -> None:
        assert node.machine is not None
        if wrong := self.model.apply(entry, replies):
            raise self.fail("exactly once", f"node {node.id} at index {entry.index}: {wrong}")
        before, after = self._history.states[-1], self.model.state(replies, node.machine.services.last_token)
        self._history.states.append(after)
        if before.last_token != after.last_token <= self._highest_old_token:
            raise self.fail("growing tokens", f"token {after.last_token} is not greater than an earlier group's")
        if after.version != before.version:
            self._world.trace.event_counts["class upgrades"] += 1
            self._use(Feature.UPGRADES)
        if node.machine.rows.in_use and after.data != before.data:
            self._use(Feature.DISK)
        if self._world.plan.has(Feature.TIMERS) and any(key[0] == TIMER_SESSION for key, _ in replies):
            self._use(Feature.TIMERS)

    def after_snapshot_save(self, node: NodeId, machine: CheckedMachine) -> None:
        index, digest = self._observed_node_states[node].applied, machine.digest()
        if index > self.highest_commit_index:
            raise self.fail("snapshot", f"node {node} saved a snapshot at uncommitted index {index}")
        if self._nodes[node].witness:
            if machine.state():
                raise self.fail("witness", f"witness {node} has application state: {machine.state()}")
            return
        self._check_matches_model(node, index, machine)
        if self._state_digest_by_index.setdefault(index, digest) != digest:
            raise self.fail("state machine safety", f"node {node}'s state at index {index} differs from another node's")

    def _check_matches_model(self, node: NodeId, index: int, machine: CheckedMachine) -> None:
        state, table = self._history.states[index], machine.sessions
        sessions = state.sessions
        if (
            (machine.state(), machine.machine.version) != (state.data, state.version)
            or len(table) != len(sessions)
            or any(table.last_applied_request(one) != number for one, number in sessions.items())
        ):
            raise self.fail("snapshot", f"node {node}'s state at index {index} differs from the model")

    def after_restore(self, node: NodeId, snapshot: SnapshotMeta, machine: CheckedMachine) -> None:
        memory, digest = self._observed_node_states[node], machine.digest()
        if snapshot.index > self.highest_commit_index:
            raise self.fail("snapshot", f"node {node} restored {snapshot}, which is not committed")
        if self._nodes[node].witness:
            memory.applied = snapshot.index
            return
        self._check_matches_model(node, snapshot.index, machine)
        if snapshot.index < memory.applied:
            raise self.fail("monotonic", f"node {node} rolled back from {memory.applied} to snapshot {snapshot.index}")
        is_inherited = snapshot.index <= self._inherited_index
        if self._state_digest_by_index.get(snapshot.index, digest if is_inherited else None) != digest:
            raise self.fail("snapshot", f"node {node} restored a state at index {snapshot.index} that was never saved")
        memory.applied = snapshot.index

    def after_stop(self, node: NodeId) -> None:
        """Record that the process has exited and lost its in-memory state machine."""
        self._observed_node_states[node].applied = 0
        self.log_time_checker.discard_last_heartbeat(node)

    # --- clients ------------------------------------------------------------------------------------------------------

    def on_read_reply(self, node: NodeId, committed: int, queries: bytes, answer: bytes) -> None:
        """Check that a read reply is correct and fresh enough.

        ``committed`` is the group's commit index at the time the queries arrived.
        """
        how, max_age = query_header(queries)
        name, least = "linearizable reads", committed
        if how is Consistency.STALE:
            # With a drift bound, the node's own clock measures the age. Without one, any node's clock may.
            judges = [node] if self._world.plan.max_clock_drift is not None else self._nodes
            oldest = self._world.now - max_age / min(self._nodes[judge].clock.min_rate for judge in judges)
            # A linearizable read meets every bound, however long its reply is delayed.
            name, least = "stale reads", min(committed, bisect_right(self._commit_times, oldest))
        applied = self._observed_node_states[node].applied
        if applied < least:
            raise self.fail(name, f"node {node} served a {how.name} read at index {applied}; expected at least {least}")
        if how is Consistency.LEASE and self._world.plan.max_clock_drift is not None:
            self._use(Feature.LEASES)
        state = self._history.states[applied]
        calls = [decode_call(call) for call in unpack_calls(query_packet(queries))]
        if any(call.method != "get" for call in calls):  # the model computes no other query
            return
        expected = [state.fenced or state.data.get(*call.args) for call in calls]
        given = [comparable_result(result) for result in decode_results(answer[1:])]
        if given != expected:
            raise self.fail(name, f"node {node} returned {given} at index {applied}; expected {expected}")

    def on_command_reply(self, node: NodeId, request: bytes, answer: bytes) -> None:
        """Check that a successful command reply equals the first reply to that request. Session opens are exempt."""
        key = request_header(request).key
        if key[0] not in (NEW_SESSION, ARCHIVE_SESSION) and not self.model.is_first_reply(key, answer):
            raise self.fail(
                "exactly once", f"node {node} replied to {key} with {answer!r}, which is not the first reply"
            )

    def on_archived_reply(self, node: NodeId, committed: int, envelope: bytes, answer: bytes) -> None:
        raise self.fail("no unexpected error", f"node {node} answered an archived call without an archive")


def holds_lease(raft: Raft, now: float) -> bool:
    """Return whether a node would serve a lease read when its clock reads ``now``."""
    leading = raft.leading
    return (
        leading is not None
        and leading.noop_committed
        and not leading.lease_revoked
        and now < leading.lease_start() + raft.config.lease_duration
    )


def is_former_member(node: NodeId, configuration: Configuration) -> bool:
    """Return whether ``node`` is a former member of ``configuration``. IDs increase and are never reused."""
    return node <= configuration.highest_id and node not in set(configuration.members())
