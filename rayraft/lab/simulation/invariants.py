"""What must never happen, checked at the very effect that would break it. (8) is the number in the design.

election safety          each term has at most one leader in the whole history
one vote per term        each node votes for at most one candidate in a term, across restarts too
leader append-only       a leader never writes at or below an index that its log already has
log matching             the same index and term mean the same entry in all logs, and the same term of the entry before
                         it; by induction they mean the same prefix
leader completeness      a leader's log has every entry that was committed in an earlier term; the nodes that lack a
                         committed entry never form a quorum, so every quorum has a node with all committed entries
commit rule              a leader commits up to an entry of its own term, which a quorum has synced
terms                    every term begins with a candidate that votes for itself
configurations           (8) the newest configuration in a log is in force; every quorum of it shares a node with every
                         quorum of the one before it; a leader writes it only when the one before it and an entry of
                         the leader's own term are committed; only voters count for a quorum
witness                  a witness stores no data, never leads and never applies a command
removed nodes            a member that knows of a removal does not accept a new term from the node that was removed
state machine safety     every node applies the same entries in order without gaps, and gives the same replies; one that
                         lacks what an argument needs stops (12)
reference replay         replies and the final state are those of `Model`, which shares no code with the machine
durable before ack       a node sends a message only when the term, vote or entries that it admits are synced
monotonic                term, commit and applied index never go back; a restart does not go below what was durable
linearizable reads       a read sees everything that was committed anywhere when it began, whether the leader confirms
                         that it leads, trusts its lease, or a follower answers
stale reads              a stale read sees everything that was committed ``max_age`` before
lease                    while a leader may serve by its lease, there is no leader of a later term
linearizable history     one order of the operations explains all answers (checked at the end of a run)
log time                 between two commands of one log, its time never goes faster than the fastest clock; a new
                         leader goes on from the last heartbeat of the one before it, if it has heard who wrote last
later calls              `Model` checks that a call which `rayraft.after` ordered is made once and not before its time
exactly once             `Model` checks every (session, number), and a client gets the first reply; a session expires
                         only by the time in the log
repairs                  a command is skipped only if no node has applied it; then all nodes skip it
snapshot                 a snapshot is of a committed index, with the state and the sessions of the model at that index
damage                   a checksum finds every flipped bit and every record that was written in part, and no process
                         starts with one
lost disk                a node runs and sends only from the disk on which it was founded
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from rayraft.lab.simulation.disk import SimulatedLog
from rayraft.lab.simulation.logtime import LogTime
from rayraft.lab.simulation.members import is_quorum, overlap
from rayraft.lab.simulation.model import Model, Replies
from rayraft.machine.calls import decode_call, decode_results, unwrap
from rayraft.machine.requests import Consistency, query_header, query_packet, request_header, unpack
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

if TYPE_CHECKING:
    from rayraft.lab.simulation.node import Node, WatchedMachine
    from rayraft.lab.simulation.world import World

_OF_LEADERS = (AppendEntries, Heartbeat, InstallSnapshot)


class InvariantViolated(AssertionError):
    """An invariant was broken. ``name`` is one of the names at the top of this file.

    ``step`` and ``time`` count the events and the seconds of the simulation. ``story`` is that of the group.
    """

    def __init__(self, name: str, message: str, world: World) -> None:
        self.name, self.story = name, world.story
        self.step, self.time = world.scheduler.events, world.scheduler.now
        super().__init__(f"{name}: {message} (step {self.step}, {self.time:.4f} s)")


@dataclass(slots=True)
class Memory:
    """What was last seen of one node."""

    disk: SimulatedLog  # on which the node was founded
    settled: Configuration  # the newest configuration that the node knows to be committed
    configuration: Configuration
    term: int = 0
    commit: int = 0
    applied: int = 0
    led: int = 0  # the last term in which it led
    leading: int = 0  # the term in which it led at the end of its last turn, or 0
    match: dict[NodeId, int] = field(default_factory=dict)  # the entries of the leader that each other node has
    promised_term: int = 0  # the highest synced term: a later process must not go below it


class Invariants:
    """Observes all nodes. Every method raises InvariantViolated if something is wrong."""

    def __init__(self, world: World, founders: Configuration, model: Model) -> None:
        self.model = model
        self.fail = world.fail
        self.leaders: dict[int, NodeId] = {}
        self._world = world
        self._nodes = world.nodes
        self._memory: dict[NodeId, Memory] = {}
        self._configurations = [(0, founders)]  # the committed ones, with their indexes
        self._campaigns: dict[int, set[NodeId]] = {0: set()}  # the candidates of each term
        self._accepted = {0}  # terms that a node has accepted from a candidate that was allowed to begin them
        self._votes: dict[tuple[NodeId, int], NodeId] = {}
        self._entries: dict[tuple[int, int], tuple[Entry, int]] = {}  # by index and term, with the term before
        self._committed: list[int] = []  # the term of each committed entry
        self._committed_in: list[int] = []  # the term in which it was committed
        self._committed_at: list[float] = []  # and when
        self._applied: list[tuple[Entry, Replies]] = []  # what at least one node has applied, in order
        self._digests: dict[int, bytes] = {}
        self.log_time = LogTime(world, self._committed)

    def watch(self, node: Node) -> None:
        self.log_time.advance()
        configuration = node.store.snapshot().configuration
        self._memory[node.id] = Memory(node.store, configuration, configuration)

    @property
    def configuration(self) -> Configuration:
        """The newest configuration that any node has committed."""
        return self._configurations[-1][1]

    @property
    def committed(self) -> int:
        """The highest commit index that any node has known."""
        return len(self._committed)

    # --- the disk -----------------------------------------------------------------------------------------------------

    def writing(self, log: SimulatedLog, entries: Sequence[Entry]) -> None:
        if not entries:
            return
        first, node = entries[0].index, self._nodes[log.node]
        raft = node.raft
        if raft is not None and raft.is_leader and first <= log.last_index():
            raise self.fail("leader append-only", f"leader {log.node} writes at {first}, and its log has that index")
        if first <= min(self.committed, log.last_index()) and log.term(first) == self._committed[first - 1]:
            self._in_every_quorum(first, self.configuration, without=log.node)  # that node drops a committed entry
        if node.witness:
            for entry in entries:
                self._at_witness(log.node, entry)
            return
        before = log.term(first - 1)
        for entry in entries:
            if entry.kind is EntryKind.CONFIGURATION and raft is not None and raft.is_leader:
                self._changing(raft, entry)
            if (entry.index, entry.term) not in self._entries:
                self.log_time.writing(node, entry, before)
            known = self._entries.setdefault((entry.index, entry.term), (entry, before))
            if known[1] != before or (known[0] is not entry and known[0] != entry):
                raise self.fail("log matching", f"node {log.node} writes {entry} after term {before}, not {known}")
            before = entry.term

    def _at_witness(self, node: NodeId, entry: Entry) -> None:
        if entry.data and entry.kind is not EntryKind.CONFIGURATION:
            raise self.fail("witness", f"witness {node} stores the data of {entry}")
        known = self._entries.get((entry.index, entry.term))
        if known is None or known[0].kind is not entry.kind:
            raise self.fail("witness", f"witness {node} stores {entry}, which no full node has written")

    def _changing(self, raft: Raft, entry: Entry) -> None:
        """Check a configuration that a leader writes (8).

        The one before it and an entry of the leader's term must be committed, and the quorums of both must overlap.
        """
        if entry.term != raft.term:
            return
        known = raft.log.configurations
        before = [index for index in known.indexes if index < entry.index][-1]
        if before > raft.log.commit or raft.log.term(raft.log.commit) not in (None, raft.term):
            raise self.fail(
                "configurations",
                f"leader {raft.id} changes the members at {entry.index}, and the change at {before} or its own term is"
                f" not committed: the commit index is {raft.log.commit}",
            )
        if not overlap(known.at(before), decode_configuration(entry.data)):
            raise self.fail("configurations", f"no overlap: leader {raft.id} goes from {known.at(before)} to {entry}")

    def _in_every_quorum(self, index: int, configuration: Configuration, without: NodeId = NO_NODE) -> None:
        term = self._committed[index - 1]
        lacking = [
            node.id
            for node in self._nodes.values()
            if not node.spoilt and (node.id == without or not node.store.holds(index, term))
        ]
        if is_quorum(configuration, lacking):
            raise self.fail("leader completeness", f"a quorum of {lacking} lacks entry {index}, which is committed")

    def compacting(self, log: SimulatedLog, snapshot: SnapshotMeta) -> None:
        """Check a snapshot that replaces entries: it must have the configuration at its index."""
        expected = next(one for index, one in reversed(self._configurations) if index <= snapshot.index)
        if snapshot.configuration != expected:
            raise self.fail("configurations", f"node {log.node} keeps {snapshot}, but the members are {expected}")

    def synced(self, log: SimulatedLog) -> None:
        state, memory = log.durable, self._memory[log.node]
        if state.term < memory.promised_term:
            raise self.fail("monotonic", f"node {log.node} stores term {state.term} after {memory.promised_term}")
        memory.promised_term = state.term
        if state.vote != NO_NODE:
            self._vote(log.node, state.term, state.vote)

    def _vote(self, node: NodeId, term: int, vote: NodeId) -> None:
        known = self._votes.setdefault((node, term), vote)
        if known != vote:
            raise self.fail("one vote per term", f"node {node} votes for {known} and {vote} in term {term}")

    # --- messages -----------------------------------------------------------------------------------------------------

    def sending(self, log: SimulatedLog, message: AnyMessage) -> None:
        durable, src, term = log.durable, log.node, message.term
        if log is not self._memory[src].disk:
            raise self.fail("lost disk", f"{message} is sent from another disk than that of node {src}")
        if type(message) in _OF_LEADERS:
            if self.leaders.get(term) != src:
                self._leading(src, term)
        elif isinstance(message, AppendResponse):
            if message.success and message.index >= (dirty := min(log.dirty_from, log.last_index() + 1)):
                raise self.fail("durable before ack", f"{message} is sent, and only entries below {dirty} are synced")
        elif isinstance(message, (RequestVote, VoteResponse)):
            if message.pre_vote:
                return
            if isinstance(message, RequestVote):
                self._campaigns.setdefault(term, set()).add(src)
                self._sending_vote(log, message, src)
            elif message.granted:
                self._sending_vote(log, message, message.dst)
        if durable.term < term:
            raise self.fail("durable before ack", f"{message} is sent, and only term {durable.term} is synced")

    def _sending_vote(self, log: SimulatedLog, message: AnyMessage, vote: NodeId) -> None:
        self._vote(log.node, message.term, vote)
        if log.durable.term == message.term and log.durable.vote != vote:
            raise self.fail("durable before ack", f"{message} is sent, and only {log.durable} is synced")

    def _leading(self, node: NodeId, term: int) -> None:
        if self._nodes[node].witness:
            raise self.fail("witness", f"witness {node} leads in term {term}")
        known = self.leaders.setdefault(term, node)
        if known != node:
            raise self.fail("election safety", f"nodes {known} and {node} both lead in term {term}")

    # --- one node after each turn -------------------------------------------------------------------------------------

    def started(self, raft: Raft, stored: SimulatedLog) -> None:
        """Check a process that has started from its disk."""
        node, memory = raft.id, self._memory[raft.id]
        if stored is not memory.disk:
            raise self.fail("lost disk", f"node {node} starts from another disk than the one on which it was founded")
        if raft.term < memory.promised_term:
            raise self.fail("monotonic", f"node {node} starts in term {raft.term} after {memory.promised_term}")
        least = max(stored.snapshot().index, min(stored.hard_state().commit, stored.last_index()))
        if raft.log.commit < least or raft.log.applied != stored.snapshot().index:
            raise self.fail("monotonic", f"node {node} starts with commit {raft.log.commit}, and {least} was stored")
        if raft.log.applied != memory.applied:
            raise self.fail("snapshot", f"node {node} starts at {raft.log.applied}, its machine at {memory.applied}")
        memory.term, memory.commit = raft.term, raft.log.commit
        memory.settled = raft.log.configurations.at(raft.log.commit)  # its stored commit index may be an older one
        memory.match.clear()
        self._in_force(raft, memory)

    def turned(self, raft: Raft, *, whole: bool) -> bool:
        """Check a node after a turn, and return whether it has begun to lead.

        ``whole`` is False if the process ended during the turn.
        """
        node, memory = raft.id, self._memory[raft.id]
        term, log, leads = raft.term, raft.log, raft.is_leader
        if term < memory.term or log.commit < memory.commit:
            raise self.fail(
                "monotonic",
                f"node {node} went from term {memory.term}, commit {memory.commit} to {term}, {log.commit}",
            )
        if term > memory.term:
            self._new_term(raft, memory)
            memory.match.clear()
        memory.term = term
        if raft.configuration is not memory.configuration and whole:
            self._in_force(raft, memory)
        news = leads and memory.led != term
        if leads:
            self._match_grows(raft, memory)
            if news:
                memory.led = term
                self._elected(raft)
            if raft.config.max_clock_drift is not None:
                self._lease(raft, news=news, whole=whole)
        if log.commit > memory.commit:
            self._committing(raft)
        memory.settled = log.configurations.at(log.commit)
        memory.leading = term if leads else 0
        return news

    def _elected(self, raft: Raft) -> None:
        self._leading(raft.id, raft.term)
        if raft.id not in raft.configuration.all_voters() | raft.log.configurations.at(raft.log.commit).all_voters():
            raise self.fail("configurations", f"node {raft.id} leads in term {raft.term}, and is not a voter")
        self._complete(raft, bisect_left(self._committed_in, raft.term))

    def _lease(self, raft: Raft, *, news: bool, whole: bool) -> None:
        node, newest = raft.id, max(self.leaders)
        superseded = whole and raft.term < newest  # a process that ended in a turn may not know the time
        if superseded and raft.leading is not None and raft.leading.holds_lease(raft.now):
            raise self.fail("lease", f"leader {node} of term {raft.term} may serve, and term {newest} has a leader")
        for old in self._world.leaders if news else ():
            if old.term < raft.term and holds_lease(old, self._nodes[old.id].clock_now()):
                raise self.fail("lease", f"node {node} leads in term {raft.term}, and {old.id} serves in {old.term}")

    def _match_grows(self, raft: Raft, memory: Memory) -> None:
        known = memory.match
        for other, progress in raft.progress.items():
            match, before = progress.match, known.get(other, 0)
            if match < before:
                raise self.fail("monotonic", f"leader {raft.id} forgets that node {other} has entry {before}")
            known[other] = match

    def _new_term(self, raft: Raft, memory: Memory) -> None:
        node, term = raft.id, raft.term
        if raft.vote == node:
            self._campaigns.setdefault(term, set()).add(node)
            return
        candidates = self._campaigns.get(term)
        if candidates is None:
            raise self.fail("terms", f"node {node} is in term {term}, which had no candidate")
        if term not in self._accepted:
            if all(is_outcast(candidate, memory.settled) for candidate in candidates):
                raise self.fail("removed nodes", f"node {node} accepts term {term} from {candidates}, who were removed")
            self._accepted.add(term)

    def _in_force(self, raft: Raft, memory: Memory) -> None:
        """Check the configuration that a node uses from now on: it must be the newest one on its disk."""
        newest = self._nodes[raft.id].store.configurations()[-1]
        if raft.configuration != newest:
            raise self.fail("configurations", f"node {raft.id} uses {raft.configuration}, and its disk has {newest}")
        memory.configuration = raft.configuration

    def _complete(self, raft: Raft, upto: int) -> None:
        """Check that a leader has all committed entries up to an index. By log matching, the last one is enough."""
        if upto and upto >= raft.log.first_index() - 1 and raft.log.term(upto) != self._committed[upto - 1]:
            raise self.fail(
                "leader completeness",
                f"leader {raft.id} of term {raft.term} lacks entry {upto} of term {self._committed[upto - 1]}",
            )

    def _committing(self, raft: Raft) -> None:
        """Check a node whose commit index has risen."""
        node, memory = raft.id, self._memory[raft.id]
        index, known = raft.log.commit, len(self._committed)
        memory.commit = index
        term = raft.log.term(index)
        if term is None:
            raise self.fail("commit rule", f"node {node} commits {index}, which its log does not have")
        if index <= known:
            if self._committed[index - 1] != term:
                raise self.fail("state machine safety", f"node {node} commits another entry at {index}")
            return
        # In one turn, a node may commit, hear of a later term and, if its own vote is enough, lead again.
        if raft.is_leader and term not in (raft.term, memory.leading):
            raise self.fail("commit rule", f"leader {node} of term {raft.term} commits {index} of term {term}")
        configuration = self._held_by_quorum(index, term, raft)
        for i in range(known + 1, index + 1):
            of_entry = raft.log.term(i)
            if of_entry is None:
                raise self.fail("snapshot", f"node {node} has a snapshot of {i}, which no node has committed")
            self._committed.append(of_entry)
            self._committed_in.append(term)
            self._committed_at.append(self._world.now)
            entry = self._entries[i, of_entry][0]
            if entry.kind is EntryKind.CONFIGURATION:
                self._configurations.append((i, decode_configuration(entry.data)))
            elif entry.kind is EntryKind.REPAIR:
                self._repaired(node, decode_repair(entry.data))
        self._in_every_quorum(index, configuration)
        for leader in self._world.leaders:
            if leader.term > term:
                self._complete(leader, index)

    def _repaired(self, node: NodeId, repair: Repair) -> None:
        if repair.skipped is None:
            return
        skipped = self.model.skipped.setdefault(repair.index, set())
        if repair.skipped not in skipped and repair.index <= len(self._applied):
            raise self.fail("repairs", f"node {node} commits {repair}, and another node has applied that entry")
        skipped.add(repair.skipped)

    def _held_by_quorum(self, index: int, term: int, raft: Raft) -> Configuration:
        """Check that a quorum has synced an entry, and return the configuration of that quorum.

        That is the one at ``index`` or a later one in the same log. A disk that was lost later counts with what it had,
        because it never votes again.
        """
        holders = [node for node, memory in self._memory.items() if memory.disk.holds(index, term)]
        known = raft.log.configurations
        for configuration in (known.at(index), *(known.at(later) for later in known.indexes if later > index)):
            if is_quorum(configuration, holders):
                return configuration
        raise self.fail("commit rule", f"entry {index} of term {term} is committed, and only {holders} have synced it")

    # --- the machine --------------------------------------------------------------------------------------------------

    def applying(self, node: NodeId, entry: Entry) -> None:
        memory, raft = self._memory[node], self._nodes[node].raft
        assert raft is not None
        if raft.log.commit > memory.commit:
            self._committing(raft)
        index = entry.index
        if self._nodes[node].witness:
            if entry.data and entry.kind is EntryKind.COMMAND:
                raise self.fail("witness", f"witness {node} applies {entry}")
            memory.applied = max(memory.applied, memory.disk.snapshot().index)
        if index != memory.applied + 1:
            raise self.fail("state machine safety", f"node {node} applies {index} after {memory.applied}")
        if index > self.committed or self._committed[index - 1] != entry.term:
            raise self.fail("state machine safety", f"node {node} applies {entry}, which is not committed")
        if index <= len(self._applied):
            known, _ = self._applied[index - 1]
            if known is not entry and known != entry and not self._nodes[node].witness:
                raise self.fail("state machine safety", f"node {node} applies {entry}, and another one {known}")

    def applied(self, node: NodeId, entry: Entry, replies: Replies) -> None:
        index = self._memory[node].applied = entry.index
        if self._nodes[node].witness:
            if replies:
                raise self.fail("witness", f"witness {node} answers {replies}")
            return
        if index <= len(self._applied):
            _, known = self._applied[index - 1]
            if not self.model.are_same(known, replies):
                raise self.fail("state machine safety", f"node {node} gives other replies at {index}: {replies}")
            return
        self._applied.append((entry, replies))
        if wrong := self.model.apply(entry, replies):
            raise self.fail("exactly once", f"node {node} at {index}: {wrong}")

    def saved(self, node: NodeId, machine: WatchedMachine) -> None:
        index, digest = self._memory[node].applied, machine.digest()
        if index > self.committed:
            raise self.fail("snapshot", f"node {node} saves a snapshot of {index}, which is not committed")
        if self._nodes[node].witness:
            if machine.state():
                raise self.fail("witness", f"witness {node} has the state {machine.state()}")
            return
        self._same_as_model(node, index, machine)
        if self._digests.setdefault(index, digest) != digest:
            raise self.fail("state machine safety", f"node {node} has another state at {index} than an earlier node")

    def _same_as_model(self, node: NodeId, index: int, machine: WatchedMachine) -> None:
        state, sessions = self.model.history[index]
        table = machine.sessions
        if (
            machine.state() != state
            or len(table) != len(sessions)
            or any(table.applied(one) != number for one, number in sessions.items())
        ):
            raise self.fail("snapshot", f"the state of node {node} at {index} differs from that of the model")

    def restored(self, node: NodeId, snapshot: SnapshotMeta, machine: WatchedMachine) -> None:
        memory, digest = self._memory[node], machine.digest()
        if snapshot.index > self.committed:
            raise self.fail("snapshot", f"node {node} restores {snapshot}, which is not committed")
        if self._nodes[node].witness:
            memory.applied = snapshot.index
            return
        self._same_as_model(node, snapshot.index, machine)
        if snapshot.index < memory.applied:
            raise self.fail("monotonic", f"node {node} goes back from {memory.applied} to snapshot {snapshot.index}")
        if self._digests.get(snapshot.index) != digest:
            raise self.fail("snapshot", f"node {node} restores a state at {snapshot.index} that was never saved")
        memory.applied = snapshot.index

    def stopped(self, node: NodeId) -> None:
        """Note that the process has ended, and with it the state of its machine."""
        self._memory[node].applied = 0
        self.log_time.forget(node)

    # --- clients ------------------------------------------------------------------------------------------------------

    def read_answered(self, node: NodeId, committed: int, queries: bytes, answer: bytes) -> None:
        """Check the answer to a packet of queries. When they came, entries up to ``committed`` were committed."""
        how, max_age = query_header(queries)
        name, least = "linearizable reads", committed
        if how is Consistency.STALE:
            # If all clocks keep within the promised bound, the node's own measures the age; otherwise any may.
            judges = [node] if self._world.plan.drift is not None else self._nodes
            oldest = self._world.now - max_age / min(self._nodes[judge].clock.slowest for judge in judges)
            name, least = "stale reads", bisect_right(self._committed_at, oldest)
        applied = self._memory[node].applied
        if applied < least:
            raise self.fail(name, f"node {node} answers ({how.name}) from index {applied}, and must include {least}")
        state, _ = self.model.history[applied]
        expected = [state.get(*decode_call(call)[1]) for call in unpack(query_packet(queries))]
        given = [unwrap(result) for result in decode_results(answer[1:])]
        if given != expected:
            raise self.fail(name, f"node {node} answers {given} at {applied}, not {expected}")

    def command_answered(self, node: NodeId, request: bytes, answer: bytes) -> None:
        """Check the successful answer to a request, unless that opens a session."""
        key = request_header(request).key
        if key[0] and not self.model.is_first_reply(key, answer):
            raise self.fail("exactly once", f"node {node} answers {key} with {answer!r}, not with the first reply")


def holds_lease(raft: Raft, now: float) -> bool:
    """Return whether a node would answer a read by its lease when its clock shows ``now``."""
    leading = raft.leading
    return (
        leading is not None
        and leading.established
        and not leading.lease_void
        and now < leading.lease_start() + raft.config.lease_duration
    )


def is_outcast(node: NodeId, configuration: Configuration) -> bool:
    """Return whether ``node`` was a member once and is not one in ``configuration``. Ids ascend and never come back."""
    return node <= configuration.highest_id and node not in set(configuration.members())
