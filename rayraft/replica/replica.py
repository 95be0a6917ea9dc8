"""One node of a group: connects the core with its storage, the user's object and the transport.

It has no thread, no clock and no Ray: the caller passes in requests and messages, then calls `turn`. The same code runs
in a Ray actor on RocksDB and in the simulator.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection
from typing import Any, Protocol

from rayraft.machine.calls import PICKLED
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
    InstallSnapshot,
    InstallSnapshotResponse,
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
from rayraft.replica.halting import Halting
from rayraft.replica.liveness import Liveness
from rayraft.replica.logtime import LogTime
from rayraft.replica.reading import Reading
from rayraft.replica.snapshot_exchange import SnapshotExchange
from rayraft.replica.snapshotter import Snapshotter
from rayraft.replica.status import Counters, ReplicaStatus, Stuck
from rayraft.replica.tracing import Tracing
from rayraft.replica.transfer import SnapshotSender
from rayraft.replica.watchdog import Watchdog
from rayraft.replica.watching import Watching
from rayraft.storage.deaths import Deaths
from rayraft.storage.identity import founded_at
from rayraft.storage.protocol import LogStore, SnapshotStore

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
        evidence from which to find the command that is not deterministic; pass that command to `StateCheck.name`.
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
        self._was_leader = False
        restored = store.snapshot()
        self.state_check = StateCheck(
            self.raft, machine, digester or InlineDigester(), every=config.digest_entries, snapshot_index=restored.index
        )
        self.compaction = Compaction(
            config, self.raft, machine, store, snapshots, snapshotter, self.state_check, self._sender, self.counters
        )
        self._halting = Halting(
            config, self.raft, store, snapshots, self._applying, self.state_check, self.compaction, self._log_time,
            self.counters, transport.send, self.refuse_all, on_divergence,
        )  # fmt: skip
        self._exchange = SnapshotExchange(
            self.raft, machine, store, snapshots, self._applying, self.compaction, self._halting, self._sender,
            self.counters, transport.send, self._admission.prune,
        )  # fmt: skip
        self._handlers: dict[type, Callable[[Any], None]] = {
            InstallSnapshot: self._exchange.on_chunk,
            InstallSnapshotResponse: self._exchange.on_response,
            SnapshotRequest: self._exchange.on_request,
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
        rebuild = self._halting.rebuild
        return self._now if rebuild is not None and rebuild.catching_up else deadline

    def status(self) -> ReplicaStatus:
        raft, counters = self.raft, self.counters
        counters.reads, counters.digests = self._reading.answered, self.state_check.count
        counters.commits = tuple(self.timing.commit.counts)
        stuck = self.stuck
        return ReplicaStatus(
            role=raft.role.value,
            term=raft.term,
            leader=raft.leader,
            serves=raft.serves and self._halting.halted is None,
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
            diverged=self._halting.halted is not None and stuck is None,
            divergence=self.state_check.found,
            checked=self.state_check.checked,
            answering=raft.answering,
            stuck=stuck,
            steps=self._tracing.recent,
        )

    @property
    def stuck(self) -> Stuck | None:
        """Return the entry that this node does not apply again, because its process has ended there too often."""
        return self._applying.stuck

    @property
    def halted(self) -> Halted | None:
        return self._halting.halted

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
        return (
            None if self._halting.halted is not None else self._reading.at_once(queries, max(self._now, self._clock()))
        )

    def watch(self, poll: bytes, answer: Answer, link: object = None) -> None:
        """Take in an encoded `Poll` of the feed. ``link`` is the connection that it came over, for `forget_link`."""
        if self._holding():
            answer(reply(Status.BUSY))
        elif not self.raft.is_leader:
            answer(not_leader(self.raft.leader, self.raft.term))
        elif self._halting.halted is not None:
            answer(self._halting.refusal())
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
        self._handlers.get(type(message), self.raft.step)(message)

    # --- the turn -----------------------------------------------------------------------------------------------------

    def turn(self, now: float) -> None:
        """Do everything there is to do: propose, write, send, apply, answer. Raise DiskFailed."""
        if now > self._now:
            self._now = now
        raft, due_calls = self.raft, self._due_calls
        raft.tick(self._now)
        due_calls.next_look = FOREVER
        if raft.leading is not None and due_calls.timers is not None and due_calls.timers.waiting:
            may_propose = raft.serves and not (
                self._holding() or raft.uncommitted_full or self._halting.halted is not None
            )
            due_calls.propose_due(self._now, may_propose=may_propose)
        self._serve()
        self._housekeeping()

    def _serve(self) -> None:
        """Do all that requests, queries and messages have brought."""
        raft, reading = self.raft, self._reading
        while True:
            if self._requests:
                self._propose_requests()
            if self._halting.halted is not None:
                reading.refuse_all(self._halting.refusal())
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
            self._exchange.install(ready)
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
            messages = self._exchange.begin_ordered(messages)
        if messages:
            self._transport.send(messages)

    # --- requests -----------------------------------------------------------------------------------------------------

    def _propose_requests(self) -> None:
        """Put the requests that have arrived into the log."""
        if self._holding():
            return
        requests, self._requests = self._requests, []
        leading = self.raft.leading
        if leading is None or leading.uncommitted.full or self._halting.halted is not None:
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
        return self._halting.refusal() if self._halting.halted is Halted.STUCK else reply(Status.BUSY)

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
            replies = self._applying.apply(entry) if self._halting.halted is None else []
            if isinstance(replies, Halted):
                self._halting.halt(replies, entry.index)
                replies = []
            if entry.kind is _DIGEST:
                self._halting.on_verdict(self.state_check.on_entry(entry))
            for key, data in replies:
                self._admission.answered(key, data)
            self.counters.requests += len(replies)
        self.counters.entries += len(entries)
        self.compaction.applied(entries)
        if self._watching.waiting:
            self._watching.publish()

    # --- after the answers --------------------------------------------------------------------------------------------

    def _housekeeping(self) -> None:
        """Do what can wait until all answers that are ready were given.

        What has nothing to do is not even called: each call takes about a thousandth of the time of a command.
        """
        raft, check, compaction = self.raft, self.state_check, self.compaction
        compares = check.has_work or raft.log.applied >= check.due_at or self._now >= check.due
        compares = compares or (compaction.has_work and compaction.unchecked > 0)
        if compares and self._halting.compare_states():
            self._serve()
        if self._administration.orders:
            self._administration.answer_finished()
        if (raft.leading is not None) is not self._was_leader:
            self._follow_role()
        if compares:
            self._halting.send_digest()
        if self._halting.halted is not None:
            self._halting.advance_rebuild()
        if (compaction.has_work or self._sender.active) and self._applying.settled and compaction.compact_if_due():
            self._admission.prune()
        if self._sender.active:
            self._exchange.send_chunks(self._now)
        if self._watching.next_end <= self._now:
            self._watching.expire_polls(self._now)
        if self._clock() - self._now > self._watchdog.slow or self._watchdog.slow_turns:
            self._watch_over_itself()

    def _follow_role(self) -> None:
        """Refuse everyone who waits when leadership is lost: what was logged may still commit, or be rolled back."""
        leads = self.raft.is_leader
        if self._was_leader and not leads:
            self.timing.forget()
            self.refuse_all(not_leader(self.raft.leader, self.raft.term))
            self._sender.stop_all()
        if leads and not self._was_leader:
            self._halting.began_to_lead()
            self._watchdog.leads(self._clock(), handed_over=self.raft.elections.by_transfer)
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

    def check(self) -> None:
        """Raise AssertionError unless the invariants of its parts hold. Call it between two turns."""
        self.raft.check()
        self.machine.sessions.check()
        self._halting.check()
        assert self.halted is None or not (self.open_requests or self.open_polls), "somebody waits at a halted node"

    def close(self) -> None:
        """Stop the work that goes on between turns, and release the disk."""
        self.compaction.close()
        self.state_check.close()
        self._applying.close()
        self._store.close()
