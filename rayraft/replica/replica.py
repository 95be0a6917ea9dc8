"""One node of a group: connects the core with its storage, the user's object and the transport.

It has no thread, no clock and no Ray: the caller passes in requests and messages, then calls `turn`. The same code runs
in a Ray actor on RocksDB and in the simulator.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection
from typing import Any, Protocol

from rayraft.errors import CommandFailed, DiskFull, StateDiverged
from rayraft.machine.calls import PICKLED, encode_refusal
from rayraft.machine.determinism import Evidence
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.requests import CommandBatch, Status, encode_batch, not_leader, reply
from rayraft.raft.quorum import UNBOUNDED
from rayraft.raft.raft import Raft
from rayraft.raft.reads import FOREVER
from rayraft.raft.ready import Ready
from rayraft.raft.types import (
    AnyMessage,
    Entry,
    EntryKind,
    HardState,
    InstallSnapshot,
    InstallSnapshotResponse,
    NodeId,
    SnapshotMeta,
    SnapshotRequest,
    StateDigest,
    StepsReport,
    StepsRequest,
)
from rayraft.replica.administration import Administration
from rayraft.replica.admission import Admission, Answer
from rayraft.replica.applying import Applying, Halted
from rayraft.replica.compaction import Compaction
from rayraft.replica.config import ReplicaConfig
from rayraft.replica.digester import Digester, InlineDigester
from rayraft.replica.divergence import StateCheck
from rayraft.replica.due import DueCalls
from rayraft.replica.durations import Timing
from rayraft.replica.liveness import Liveness
from rayraft.replica.logtime import LogTime
from rayraft.replica.reading import Reading
from rayraft.replica.rebuild import Rebuild
from rayraft.replica.snapshotter import Snapshotter
from rayraft.replica.status import Counters, ReplicaStatus, Stuck
from rayraft.replica.tracing import Tracing
from rayraft.replica.transfer import SnapshotReceiver, SnapshotSender
from rayraft.replica.watchdog import Watchdog
from rayraft.replica.watching import Watching
from rayraft.storage.deaths import Deaths
from rayraft.storage.identity import founded_at
from rayraft.storage.protocol import LogStore, SnapshotStore

MAX_EVIDENCE = 256 << 20  # bytes of the snapshot, and of the entries after it, that are searched for a bad command
HEAR_TIMEOUTS = 3  # election timeouts in which a stuck leader learns who else is stuck


_DIGEST = EntryKind.DIGEST  # looking up a member of an enum class costs a call in Python 3.11


class Transport(Protocol):
    def send(self, messages: list[AnyMessage]) -> None:
        """Try to deliver ``messages``. They may be lost, repeated and reordered, but this must not block."""
        ...


class Replica:
    """One node, driven by its caller.

    Invariants (beyond those of `Raft`):

    1. The effects of a `Ready` happen in its order; a message that admits a term, vote or entry leaves after the write
       of it.
    2. Entries are applied in order, each once in the life of this object; ``applied`` starts at the snapshot's index.
    3. Every request, read and order that was taken in is answered exactly once.
    4. After `turn` has raised `DiskFailed`, this object is not used again.
    """

    def __init__(
        self,
        config: ReplicaConfig,
        store: LogStore,
        snapshots: SnapshotStore,
        snapshotter: Snapshotter,
        machine: ReplicatedMachine,
        transport: Transport,
        *,
        rng: random.Random,
        now: float,
        wall_clock: Callable[[], float],
        clock: Callable[[], float],
        digester: Digester | None = None,
        on_divergence: Callable[[Evidence], None] | None = None,
        deaths: Deaths | None = None,
        cluster_id: str = "",
    ) -> None:
        """Start from what ``store`` and ``snapshots`` hold.

        ``now`` must come from ``clock``, which measures how long the work of a turn takes. ``on_divergence`` gets the
        evidence from which to find the command that is not deterministic; pass that command to `name_culprit`.
        ``deaths`` knows at which entry earlier processes of this node have ended. ``cluster_id`` is that of the node's
        identity.
        """
        self.config = config
        self.raft = Raft(config.raft, store, rng, now)
        self.machine = machine
        self.counters = Counters()
        self._store = store
        self._snapshots = snapshots
        self._transport = transport
        self._log_time = self.raft.log_time = LogTime(self.raft, machine, clock, wall_clock)
        self._founded = founded_at(cluster_id)
        self._liveness = Liveness(config.silence)
        self._due_calls = DueCalls(self.raft, machine, self._log_time, self._founded, self._liveness)
        self._watching = Watching(machine, cluster_id, self)
        self.timing = Timing(clock)
        self._tracing = Tracing(self.raft, clock, transport.send)
        self._clock = clock
        self._now = now
        self._requests: list[tuple[bytes, Answer]] = []  # arrived for the next turn
        self._admission = Admission(machine.sessions)
        self._upgrade = 0  # the last entry of this leader that replaces the class
        self._reading = Reading(self.raft, machine)
        self._applying = Applying(self.raft.log, machine, deaths or Deaths())
        self._administration = Administration(self.raft, self._applying)
        timeout = config.raft.election_timeout
        self._watchdog = Watchdog(slow=config.slow_turn * timeout, window=10 * timeout)
        self._sender = SnapshotSender(snapshots, bytes_per_second=config.snapshot_bytes_per_second)
        self._receiver = SnapshotReceiver(snapshots)
        self._bare_snapshot: SnapshotMeta | None = None  # the last snapshot that came without data
        self._was_leader = False
        self.halted: Halted | None = None  # why nothing is answered from this node's state, if nothing is
        self._rebuild: Rebuild | None = None  # as long as it is halted
        self._asked_for_state: dict[NodeId, float] = {}  # the nodes that have asked this leader for a state, and when
        self._led_since = 0.0
        self._on_divergence = on_divergence
        self._investigated = 0  # the index of the divergence that was last investigated
        restored = store.snapshot()
        self.state_check = StateCheck(
            self.raft, machine, digester or InlineDigester(), every=config.digest_entries, snapshot_index=restored.index
        )
        self.compaction = Compaction(
            config, self.raft, machine, store, snapshots, snapshotter, self.state_check, self._sender, self.counters
        )
        self._takers: dict[type, Callable[[Any], None]] = {
            InstallSnapshot: self._on_snapshot_chunk,
            InstallSnapshotResponse: self._on_snapshot_response,
            SnapshotRequest: self._on_snapshot_request,
            StateDigest: self.state_check.on_report,
            StepsRequest: self._tracing.asked,
            StepsReport: self._tracing.reported,
        }
        if restored.index:
            self._applying.restore(snapshots.load(restored), restored.index)
        snapshots.discard_except(restored)

    # --- requests, orders and messages --------------------------------------------------------------------------------

    @property
    def next_deadline(self) -> float:
        """Return when the next `turn` is due even if nothing comes in (same clock as its ``now``)."""
        raft, leading, compaction = self.raft, self.raft.leading, self.compaction
        deadline = raft.next_deadline if leading is None else leading.next_deadline
        deadline = min(deadline, self._due_calls.next_look, self._watching.next_end)
        compares = self.state_check.computes or raft.apply_limit < UNBOUNDED
        if compares or (compaction.has_work and compaction.busy) or self._sender.active:
            deadline = min(deadline, self._now + 0.02, self._sender.next_chunk)
        return self._now if self._rebuild is not None and self._rebuild.catching_up else deadline

    def status(self) -> ReplicaStatus:
        raft, counters = self.raft, self.counters
        counters.reads, counters.digests = self._reading.answered, self.state_check.count
        counters.commits = tuple(self.timing.commit.counts)
        stuck = self.stuck
        return ReplicaStatus(
            role=raft.role.value,
            term=raft.term,
            leader=raft.leader,
            serves=raft.serves and self.halted is None,
            first_index=raft.log.first_index(),
            last_index=raft.log.last_index(),
            commit=raft.log.commit,
            applied=raft.log.applied if stuck is None else stuck.index - 1,
            snapshot=self._store.snapshot().index,
            match={node: progress.match for node, progress in raft.progress.items()},
            sessions=len(self.machine.sessions),
            counters=counters,
            configuration=raft.configuration,
            configuration_committed=raft.log.configurations.newest_index <= raft.log.commit,
            removed=raft.removed,
            saving=self.compaction.saving,
            snapshot_error=self.compaction.error,
            diverged=self.halted is not None and stuck is None,
            divergence=self.state_check.found,
            checked=self.state_check.checked,
            answering=raft.answering,
            stuck=stuck,
            steps=self._tracing.recent,
        )

    def sample_steps(self, every_s: float) -> None:
        """Measure the steps of one request in so many seconds, for the status of this node while it leads."""
        self._tracing.sample_every, self._tracing.next_sample = every_s, 0.0

    @property
    def recorded_snapshot(self) -> SnapshotMeta:
        """Return the snapshot that a restart begins from; its index is 0 if there is none yet."""
        return self._store.snapshot()

    def submit(self, request: bytes, answer: Answer) -> None:
        """Take in an encoded request (`rayraft.machine.requests`); ``answer`` gets the reply in a later `turn`."""
        self._requests.append((request, answer))

    def submit_traced(self, request: bytes, answer: Answer) -> None:
        """Do as `submit`, and begin the answer with the steps that led to it (`rayraft.machine.steps`)."""
        self._requests.append((request, self._tracing.begin(answer)))

    def query(self, queries: bytes, answer: Answer) -> None:
        """Take in encoded queries, which say how consistent the answer must be. It may come before this returns."""
        at_once = self.answer_at_once(queries)
        if at_once is None:
            self._reading.submit(queries, answer)
        else:
            answer(at_once)

    def answer_at_once(self, queries: bytes) -> bytes | None:
        """Return the answer if the lease holds or the state is fresh enough, else None: then `query` must be called."""
        return None if self.halted is not None else self._reading.at_once(queries, max(self._now, self._clock()))

    def watch(self, poll: bytes, answer: Answer, link: object = None) -> None:
        """Take in an encoded `Poll` of the feed. ``link`` is the connection that it came over, for `forget_link`."""
        if self._holding():
            answer(reply(Status.BUSY))
        elif not self.raft.is_leader:
            answer(not_leader(self.raft.leader, self.raft.term))
        elif self.halted is not None:
            answer(self._refusal())
        else:
            self._watching.subscribe(poll, answer, link, self._now)

    def forget_link(self, link: object) -> None:
        """Drop the polls that came over a connection which has ended."""
        self._watching.forget(link)

    @property
    def open_requests(self) -> int:
        """How many requests wait to be applied."""
        return self._admission.open_requests

    @property
    def open_polls(self) -> int:
        """How many clients wait for events of the feed."""
        return self._watching.count

    @property
    def awaited_processes(self) -> list[str]:
        """The processes at whose end a call is to be made (`rayraft.after_end`)."""
        return self._due_calls.awaited

    @property
    def living(self) -> Liveness:
        """What this node, if it leads, knows of these processes."""
        return self._liveness

    def processes_ended(self, processes: Collection[str]) -> None:
        """Note that the processes of these names have certainly ended (`rayraft.client.identity`)."""
        self._liveness.have_ended(processes)

    @property
    def sign_every(self) -> float:
        return self._liveness.sign_every

    def process_shows(self, process: str, *, asks: bool = False) -> None:
        """Note that the process of this name lives at this moment. ``asks``: it asks for news."""
        self._liveness.tick(self.raft.term, self._clock())
        self._liveness.show(process, awaited=self._due_calls.awaits(process), asks=asks)

    def trust(self, process: str) -> float:
        """Return for how long a process that has asked for news may trust that it is not given up."""
        leading = self.raft.leading
        if leading is None or not leading.established:
            return 0.0
        return self._liveness.trust(process, self._clock() - leading.lease_start())

    def order(self, order: bytes, answer: Answer) -> None:
        """Take in an operator's order (`rayraft.replica.administration`)."""
        self._administration.submit(order, answer)

    def receive(self, message: AnyMessage) -> None:
        """Take in a message from another node. Most are for the core."""
        self._takers.get(type(message), self.raft.step)(message)

    # --- the turn -----------------------------------------------------------------------------------------------------

    def turn(self, now: float) -> None:
        """Do everything there is to do: propose, write, send, apply, answer. Raise DiskFailed."""
        if now > self._now:
            self._now = now
        raft, due_calls = self.raft, self._due_calls
        raft.tick(self._now)
        due_calls.next_look = FOREVER
        if raft.leading is not None and due_calls.timers is not None and due_calls.timers.waiting:
            may_propose = raft.serves and not (self._holding() or raft.uncommitted_full or self.halted is not None)
            due_calls.propose_due(self._now, may_propose=may_propose)
        self._serve()
        self._housekeeping()

    def _housekeeping(self) -> None:
        """Do what can wait until all answers that are ready were given.

        What has nothing to do is not even called: each call takes about a thousandth of the time of a command.
        """
        raft, check, compaction = self.raft, self.state_check, self.compaction
        compares = check.has_work or raft.log.applied >= check.due_at or self._now >= check.due
        compares = compares or (compaction.has_work and compaction.unchecked > 0)
        if compares and self._compare_states():
            self._serve()
        if self._administration.orders:
            self._administration.answer_finished()
        if (raft.leading is not None) is not self._was_leader:
            self._follow_role()
        if compares:
            check.take_turn()
            self._tell_digest()
            check.reschedule()
        if self._rebuild is not None:
            self._tend_rebuild()
        if compaction.has_work or self._sender.active:
            self._tend_snapshots()
        if self._watching.next_end <= self._now:
            self._watching.expire_polls(self._now)
        if self._clock() - self._now > self._watchdog.slow or self._watchdog.slow_turns:
            self._watch_over_itself()

    def _serve(self) -> None:
        """Do all that requests, queries and messages have brought."""
        raft, reading = self.raft, self._reading
        while True:
            if self._requests:
                self._take_requests()
            if self._rebuild is not None:
                reading.refuse_all(self._refusal())
            elif reading.arrived:
                reading.begin()
            ready = raft.ready()
            if ready is None or not (self._process(ready) or self._requests or reading.arrived):
                return

    def _process(self, ready: Ready) -> bool:
        """Do what ``ready`` says, in its order; return whether that led to more work for the core."""
        store = self._tracing.begin_turn(self._store) if self._tracing.active and ready.entries else self._store
        if ready.messages:
            self._send(ready.messages)
        if ready.snapshot is not None:
            self._install(ready)
        if ready.hard_state is not None or ready.entries:
            store.write(ready.hard_state, ready.entries)
        if ready.must_sync:
            begin = self._clock()

            def synced() -> None:
                self.timing.sync.add(self._clock() - begin)
                if ready.messages_after:
                    self._send(ready.messages_after)

            store.sync(synced)
            self.counters.syncs += 1
        elif ready.messages_after:
            self._send(ready.messages_after)
        if ready.committed:
            begin = self._clock()
            if self._tracing.active:
                self._tracing.committed(begin)
            self._apply(ready.committed)
            self.timing.applied(ready.committed[-1].index, begin)
        leads_on = self.raft.advance(ready)
        self._reading.confirmed += ready.reads
        if self._reading.confirmed:
            self._reading.answer_ready()
        if ready.refused_reads:
            self._reading.refused(ready.refused_reads)
        return leads_on

    def _send(self, messages: list[AnyMessage]) -> None:
        if InstallSnapshot in map(type, messages):
            for message in messages:
                if type(message) is InstallSnapshot:
                    self._begin_transfer(message)
            messages = [message for message in messages if type(message) is not InstallSnapshot]
        if messages:
            self._transport.send(messages)

    # --- requests -----------------------------------------------------------------------------------------------------

    def _take_requests(self) -> None:
        """Put the requests that have arrived into the log."""
        if self._holding():
            return
        requests, self._requests = self._requests, []
        leading = self.raft.leading
        if leading is None or leading.uncommitted.full or self.halted is not None:
            refusal = self._why_not_now()
            for _, answer in requests:
                answer(refusal)
            return
        if self._now >= self._tracing.next_sample:
            request, answer = requests[0]
            requests[0] = request, self._tracing.sample(answer)
        admitted: list[bytes] = []
        for place, (request, answer) in enumerate(requests, 1):
            for entering in self._admission.admit(request, answer):
                admitted.append(self.machine.only_opened(entering) if PICKLED in entering else entering)
            if self.machine.upgrading:
                self._requests = requests[place:]
                break
        if admitted:
            leading.propose(self._batches(admitted))
            self.timing.under_way.append((self.raft.log.last, self._clock(), len(admitted)))
            if self.machine.upgrading:
                self.machine.upgrading, self._upgrade = False, self.raft.log.last_index()

    def _why_not_now(self) -> bytes:
        if self.raft.leading is None:
            self.raft.wake()
            return not_leader(self.raft.leader, self.raft.term)
        return self._refusal() if self.halted is Halted.STUCK else reply(Status.BUSY)

    def _holding(self) -> bool:
        """Return whether requests must wait.

        A new leader does not know what its predecessor left in the log until its no-op is applied (§8). A leader that
        hands over proposes nothing more (thesis §3.10): requests wait for the next leader, or for this one if that
        fails. While the class is replaced, the leader cannot tell what the new one will be able to open.
        """
        leading, log = self.raft.leading, self.raft.log
        return leading is not None and (
            log.applied < leading.noop_index or leading.transfer is not None or log.applied < self._upgrade <= log.last
        )

    def _batches(self, requests: list[bytes]) -> list[bytes]:
        """Put the requests into as few entries as the size allows."""
        time = self._log_time.read(self._clock())
        batches: list[bytes] = []
        batch: list[bytes] = []
        size = 0
        for request in requests:
            if batch and size + len(request) > self.config.max_entry_bytes:
                batches.append(encode_batch(CommandBatch(time, batch, self._founded, opened=True)))
                batch, size = [], 0
            batch.append(request)
            size += len(request)
        batches.append(encode_batch(CommandBatch(time, batch, self._founded, opened=True)))
        return batches

    def _apply(self, entries: list[Entry]) -> None:
        for entry in entries:
            replies = self._applying.apply(entry) if self.halted is None else []
            if isinstance(replies, Halted):
                self._halt(replies, entry.index)
                replies = []
            if entry.kind is _DIGEST:
                self._on_verdict(self.state_check.on_entry(entry))
            for key, data in replies:
                self._admission.answered(key, data)
            self.counters.requests += len(replies)
        self.counters.entries += len(entries)
        self.compaction.applied(entries)
        if self._watching.waiting:
            self._watching.publish()

    # --- without a state ----------------------------------------------------------------------------------------------

    @property
    def stuck(self) -> Stuck | None:
        """Return the entry that this node does not apply again, because its process has ended there too often."""
        return self._applying.stuck

    def _halt(self, why: Halted, index: int) -> None:
        """Answer nothing any more, and ask for a state of ``index`` or later. The log goes on meanwhile."""
        self.halted, self.state_check.trusted = why, False
        self._rebuild = Rebuild(self.raft, self._store, self._snapshots, index)
        self._log_time.lacks_entries = True
        self.compaction.diverged()
        self.refuse_all(self._refusal())

    def _let_an_able_one_lead(self) -> None:
        """Hand over if only some nodes are stuck: a stuck node keeps asking the leader for a state."""
        raft, rebuild = self.raft, self._rebuild
        assert rebuild is not None
        patience = HEAR_TIMEOUTS * raft.config.election_timeout
        if raft.now - max(self._led_since, rebuild.since) < patience:
            return
        stuck = [node for node, at in self._asked_for_state.items() if raft.now - at < patience]
        self._make_way(stuck)

    # --- divergence ---------------------------------------------------------------------------------------------------

    def _compare_states(self) -> bool:
        """Do this node's part in the comparison of states; return whether something was logged."""
        check = self.state_check
        against = check.poll()
        if against is not None or check.found is not None:
            self._on_verdict(against)
        if self.halted is None and self.raft.leading is not None:
            return check.propose(self.compaction.unchecked)
        return False

    def _tell_digest(self) -> None:
        report = self.state_check.report()
        if report is not None:
            self._transport.send([report])

    def _on_verdict(self, against: int | None) -> None:
        """Replace the state if ``against`` is the index of a verdict against it, and collect evidence."""
        if against is not None:
            self._halt(Halted.DIVERGED, against)
        found = self.state_check.found
        if found is None or found.index == self._investigated or self._on_divergence is None:
            return
        if against is not None or (not found.by_majority and self.raft.is_leader and not found.culprit):
            self._investigated = found.index
            evidence = self._evidence(found.index)
            if evidence is None:
                self.name_culprit("the state is too large to search for the command")
            else:
                self._on_divergence(evidence)

    def _refusal(self) -> bytes:
        if self.halted is Halted.STUCK:
            return reply(Status.FAILED, encode_refusal(CommandFailed(str(self.stuck))))
        assert self.halted is not None
        why = self.state_check.found if self.halted is Halted.DIVERGED else self.halted.value
        return reply(Status.FAILED, encode_refusal(StateDiverged(f"node {self.raft.id} is being rebuilt: {why}")))

    def _evidence(self, index: int) -> Evidence | None:
        """Return the last checked state and the entries after it up to ``index``, or None if the state is too large.

        Entries beyond `MAX_EVIDENCE` bytes are left out. Both are read at once, because the rebuilding replaces them.
        """
        snapshot, entries, size = self._store.snapshot(), list[Entry](), 0
        if snapshot.index and self._snapshots.size(snapshot) > MAX_EVIDENCE:
            return None
        low = snapshot.index + 1
        while low <= index and size < MAX_EVIDENCE:
            entries += self.raft.log.entries(low, self.config.raft.max_apply_bytes, index + 1)
            size, low = size + sum(entry.size for entry in entries[low - snapshot.index - 1 :]), entries[-1].index + 1
        return Evidence(self._snapshots.load(snapshot).read() if snapshot.index else b"", entries)

    def name_culprit(self, culprit: str) -> None:
        """Show in the status which command has caused the divergence."""
        self.state_check.name(culprit)

    def _tend_rebuild(self) -> None:
        rebuild = self._rebuild
        if rebuild is None:
            return
        if self.raft.is_leader:
            if self.halted is Halted.STUCK:
                self._let_an_able_one_lead()
            else:
                self._make_way()
        if self._applying.may_go_on:
            self._applying.resume()
            rebuild.resume()
        request = rebuild.request()
        if request is not None:
            self._transport.send([request])
        done = rebuild.advance(self._applying, self.config.snapshot_trailing, self.config.raft.max_apply_bytes)
        if isinstance(done, Halted):
            self._halt(done, rebuild.next)
        elif done:
            self._rebuilt(self.state_check.checked if rebuild.source is None else rebuild.source.index)
        elif rebuild.catching_up:
            self.halted = Halted.BEHIND

    def _rebuilt(self, index: int) -> None:
        """End the rebuilding: the state comes from a checked snapshot of ``index`` and the log after it."""
        self.state_check.forget(index)
        self.compaction.replaced(index)
        self._log_time.lacks_entries = False
        if self._rebuild is not None:
            self.counters.rebuilt += not self._rebuild.resumed
            self.halted = self._rebuild = None

    def _make_way(self, stuck: Collection[NodeId] = ()) -> None:
        """Hand over to a healthy node, because this leader has no state. Its log is right: until then it may lead."""
        raft, found = self.raft, self.state_check.found
        wrong = {*stuck, *(found.nodes if found is not None else ())}
        recently = raft.now - raft.config.election_timeout
        healthy = [
            progress
            for node, progress in raft.progress.items()
            if node not in wrong and raft.may_lead(node) and progress.last_response >= recently
        ]
        if healthy and not raft.transferring:
            raft.transfer_leadership(max(healthy, key=lambda progress: (progress.match, -progress.node)).node)

    def _on_snapshot_request(self, message: SnapshotRequest) -> None:
        """Send a snapshot to a node whose state is wrong, if there is one that is new enough; else have one taken."""
        raft = self.raft
        self._asked_for_state[message.src] = raft.now
        if self.halted is not None or message.src not in raft.progress or self._sender.sends_to(message.src):
            return
        if self.compaction.record_for(message.index):
            self._admission.prune()
        snapshot = self._store.snapshot()
        if snapshot.index >= message.index:
            self._sender.start(InstallSnapshot(raft.term, raft.id, message.src, snapshot))
        elif raft.log.applied >= message.index > self.compaction.unchecked:  # one that waits may be too old for it
            self.compaction.order()

    # --- leadership ---------------------------------------------------------------------------------------------------

    def _follow_role(self) -> None:
        """Refuse everyone who waits when leadership is lost: what was logged may still commit, or be rolled back."""
        leads = self.raft.is_leader
        if self._was_leader and not leads:
            self.timing.forget()
            self.refuse_all(not_leader(self.raft.leader, self.raft.term))
            self._sender.stop_all()
        if leads and not self._was_leader:
            self._led_since = self.raft.now
            self._watchdog.leads(self._clock(), handed_over=self.raft.elections.by_transfer)
            self._asked_for_state.clear()
        self._was_leader = leads

    def _watch_over_itself(self) -> None:
        """Hand over if this leader's disk or machine is too slow."""
        now = self._clock()
        self._watchdog.turned(now, now - self._now)
        if self._was_leader and self._watchdog.unfit(now) and self.raft.hand_over():
            self._watchdog.handed_over(now)
            self.counters.handed_over += 1

    def refuse_all(self, data: bytes) -> None:
        """Answer everyone who waits with ``data``."""
        self._admission.refuse_all(data)
        self._administration.refuse_all(data)
        self._reading.refuse_all(data)
        self._watching.refuse_all(data)
        requests, self._requests = self._requests, []
        for _, answer in requests:
            answer(data)

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def _tend_snapshots(self) -> None:
        if self._applying.settled and self.compaction.compact_if_due():
            self._admission.prune()
        if self._sender.active:
            chunks, given_up = self._sender.tick(self._now)
            self._transport.send(list(chunks))
            for node in given_up:
                self.raft.report_snapshot(node, delivered=False)

    def _install(self, ready: Ready) -> None:
        snapshot, hard_state = ready.snapshot, ready.hard_state
        assert snapshot is not None
        assert hard_state is not None
        bare = snapshot == self._bare_snapshot
        if bare:
            self._snapshots.save(snapshot, self.machine.save)  # an empty state, because a restart loads the snapshot
        # Entries after the snapshot may be committed already, but they are written later: until then the stored commit
        # index must not include them.
        self._store.install(snapshot, HardState(hard_state.term, hard_state.vote, snapshot.index))
        if not bare:
            self._applying.restore(self._snapshots.load(snapshot), snapshot.index)
        self._snapshots.discard_except(snapshot)
        self.compaction.installed()
        self._rebuilt(snapshot.index)
        self.counters.snapshots_installed += 1

    def _begin_transfer(self, order: InstallSnapshot) -> None:
        """Begin to send the snapshot that the core has ordered; its chunks leave at the end of the turn."""
        progress = self.raft.progress.get(order.dst)
        if progress is None:  # this node has lost its leadership since the order was given
            return
        if progress.witness:  # it only needs to know where the log begins
            self._transport.send([order])
            self.raft.report_snapshot(order.dst, delivered=True)
        elif not self._sender.start(order):
            self.raft.report_snapshot(order.dst, delivered=False)

    def _on_snapshot_chunk(self, message: InstallSnapshot) -> None:
        wanted = self._rebuild is not None and self._rebuild.wants(message.snapshot)
        known = message.snapshot.index <= self.raft.log.commit and not wanted
        held, whole = message.total, message.snapshot if known else None
        if whole is None and message.total == 0:  # only witnesses get this, perhaps before they know what they are
            self._bare_snapshot = whole = message.snapshot
        if message.term >= self.raft.term and whole is None:
            try:
                held, whole = self._receiver.on_chunk(message)
            except DiskFull as error:  # the snapshot can wait, the log cannot: without an answer it is sent again later
                self.compaction.error = f"the snapshot at index {message.snapshot.index} cannot be received: {error}"
                return
        self.raft.snapshot_chunk_received(message, held)
        if whole is not None:
            if wanted and self._rebuild is not None:
                self._rebuild.source = whole
            self.raft.step(message)

    def _on_snapshot_response(self, message: InstallSnapshotResponse) -> None:
        self.raft.step(message)
        if not self.raft.is_leader:
            return
        delivered = self._sender.on_response(message)
        if delivered is not None:
            self.counters.snapshots_refused += not delivered
            self.raft.report_snapshot(message.src, delivered=delivered)

    def close(self) -> None:
        """Stop the work that goes on between turns, and release the disk."""
        self.compaction.close()
        self.state_check.close()
        self._applying.close()
        self._store.close()
