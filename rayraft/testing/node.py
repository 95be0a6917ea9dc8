"""The single node of a sandbox group: a real replica with in-memory storage, driven by a local thread."""

import random
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from io import BytesIO
from math import inf
from queue import Empty, SimpleQueue
from typing import Any, cast

from rayraft.client.endpoints import ReplyCallback
from rayraft.client.requests.leader_discovery import View
from rayraft.errors import BadConfiguration, RayraftError, StateDiverged
from rayraft.machine.api.context import APPLY_CONTEXT, using_wall_clock
from rayraft.machine.checks.determinism import snapshot_of
from rayraft.machine.coordination.workflows import Workflows
from rayraft.machine.object_thread import ObjectThread
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.paused_runs import workflows_of
from rayraft.machine.pickling.recursion import RECURSION_LIMIT
from rayraft.machine.wire.archived_calls import ArchivedCall, envelop
from rayraft.machine.wire.requests import CommandBatch, Status, encode_batch, reply
from rayraft.machine.wire.spans import LeaderSteps
from rayraft.raft.ready import RaftConfig
from rayraft.raft.types import AnyMessage, Configuration, Entry, NodeId
from rayraft.replica import Replica, ReplicaConfig
from rayraft.replica.snapshots.snapshotter import InlineSnapshotter
from rayraft.storage.guards.identity import new_cluster_id
from rayraft.storage.memory import MemoryLogStore, MemorySnapshotStore
from rayraft.testing.blueprint import Blueprint
from rayraft.testing.clock import SandboxClock
from rayraft.testing.own_classes import SandboxMachine
from rayraft.testing.round_trips import UNSAVED, Step, check_round_trips
from rayraft.util.locks import new_rlock

SANDBOX_NODE_ID = 1
SESSION_LIFETIME_SECONDS = 9e8  # sandbox seconds (28 years) before a session expires or a process is declared dead
_UNLIMITED = sys.maxsize
# Only a restart or an upgrade takes a snapshot, so that `LocalNode` can save the entries they replace.
_REPLICA_CONFIG = ReplicaConfig(
    RaftConfig(SANDBOX_NODE_ID, max_clock_drift=0.01),
    snapshot_entries=_UNLIMITED,
    snapshot_bytes=_UNLIMITED,
    silence=2 * SESSION_LIFETIME_SECONDS,
)
# A sandbox has no archive, so calls with durability="archive" are served like any others.
_COMMAND_ENVELOPE, _QUERY_ENVELOPE, _POLL_ENVELOPE = map(
    envelop, (ArchivedCall.COMMAND, ArchivedCall.QUERY, ArchivedCall.POLL)
)
_replica_lock = new_rlock()  # `APPLY_CONTEXT` is process-wide, so only one replica runs at a time


@contextmanager
def replica_execution_context() -> Iterator[None]:
    """Take the lock for running replica code, and restore the recursion limit and log time on exit."""
    with _replica_lock:
        limit, time = sys.getrecursionlimit(), APPLY_CONTEXT.time
        try:
            yield
        finally:
            APPLY_CONTEXT.time = time
            if sys.getrecursionlimit() != limit:
                sys.setrecursionlimit(limit)


class LocalNode:
    """Implements `Endpoints` for clients and `Transport` for the replica. Use the replica only in
    `replica_execution_context`.
    """

    gateway = None
    nodes = (SANDBOX_NODE_ID,)

    def __init__(self, blueprint: Blueprint, clock: SandboxClock, on_failure: Callable[[RayraftError], None]) -> None:
        self.shutdown_error: RayraftError | None = None
        self._blueprint, self._clock, self._on_failure = blueprint, clock, on_failure
        self._log, self._snapshots = MemoryLogStore(Configuration(voters=self.nodes)), MemorySnapshotStore()
        self._history: list[Step] = []  # since the start or the last upgrade, for `verify`
        self._has_restarted = False
        self._archived_index = 0
        self._cluster_id = new_cluster_id()
        self._log_time_origin = clock.now() - clock.monotonic()  # log time ignores later jumps of the wall clock
        self._last_reading = 0.0
        self._clock_offset_seconds = 0.0  # keeps log time from falling behind the sandbox clock
        self._inbox: SimpleQueue[Callable[[Replica], object]] = SimpleQueue()
        self._object_thread = ObjectThread("rayraft-sandbox-object")
        with _replica_lock:
            self._found_limit = sys.getrecursionlimit()
            sys.setrecursionlimit(max(self._found_limit, RECURSION_LIMIT))
        try:
            with replica_execution_context():
                self._on_object_thread(self._start_replica)
        except BaseException:
            self.release()
            raise
        self._thread = threading.Thread(target=self._run_event_loop, name="rayraft-sandbox-node", daemon=True)
        self._thread.start()

    def _on_object_thread[Result](self, work: Callable[[], Result]) -> Result:
        """Return ``work()``, which may touch the object. Call this within `replica_execution_context`."""

        def run() -> Result:
            with using_wall_clock(self._clock.now):
                return work()

        return self._object_thread.run(run)

    def release(self) -> None:
        """End the object's thread, and give the process its settings and its recursion limit back."""
        self._object_thread.finish(self._blueprint.settings.undo)
        self._object_thread.join()
        with _replica_lock:
            if self._found_limit < RECURSION_LIMIT == sys.getrecursionlimit():
                sys.setrecursionlimit(self._found_limit)

    def _now(self) -> float:
        self._last_reading = self._clock.monotonic() + self._clock_offset_seconds
        return self._last_reading

    def _start_replica(self) -> bytes:
        """Start a replica from storage. Return the digest of its snapshot without the images, if any."""
        self._machine = self._blueprint.build()
        cast(SandboxMachine, self._machine.machine).on_query = self._archive_query
        self._replica = replica = Replica(
            _REPLICA_CONFIG,
            self._log,
            self._snapshots,
            InlineSnapshotter(self._snapshots),
            self._machine,
            self,
            rng=random.Random(SANDBOX_NODE_ID),
            now=self._now()
            - 2 * _REPLICA_CONFIG.raft.election_timeout,  # skip the wait for the previous lease to expire
            wall_clock=self._clock.now,
            clock=lambda: self._last_reading,  # a turn takes no time, so a frozen wall clock is logged as it is
            cluster_id=self._cluster_id,
        )
        rebuilder = replica.snapshots.rebuilder
        rebuilder.rebuild = partial(self._rebuild, rebuilder.rebuild)  # type: ignore[method-assign]
        replica.timing.log_time.start()
        digest = replica.machine.digests.for_this_process()[1] if replica.recorded_snapshot.index else b""
        self._run_loop_iteration()
        replica.raft.campaign()
        self._run_loop_iteration()
        expected_log_time = self._log_time_origin + self._clock.monotonic()
        self._clock_offset_seconds += max(0.0, expected_log_time - self._log_time() / 1000)
        self._inbox.put(_noop)
        return digest

    def _rebuild(self, rebuild: Callable[..., None], last_index: int, **options: bool) -> None:
        """Undo a query's write. The globals are the test's and in no snapshot, so replay on copies of them."""
        variables = self._blueprint.global_state
        if not variables.changed_values():
            rebuild(last_index, **options)
            return
        entries = [step for step in self._history if isinstance(step, Entry)]
        entries += self._log.entries(self._archived_index + 1, last_index + 1, _UNLIMITED)
        with variables.with_first_values():
            self._blueprint.replay(entries)
            written = variables.changed_values()  # what only the test has changed must keep its value
        with variables.with_first_values(written):
            self._blueprint.replay([entry for entry in entries if entry.index <= self._log.snapshot().index])
            rebuild(last_index, **options)
            try:
                state = BytesIO(snapshot_of(self._machine))
            except UNSAVED:
                return
        self._machine.reload_object(state)  # to share the test's containers again, instead of their copies

    def _run_event_loop(self) -> None:
        timeout = 0.0
        while self.shutdown_error is None:
            try:
                work = self._inbox.get(timeout=timeout)
            except Empty:
                work = _noop
            try:
                with replica_execution_context():
                    if self.shutdown_error is None:
                        self._on_object_thread(partial(self._serve, work))
                        timeout = min(max(0.0, self._replica.next_deadline - self._now()), 60.0)
            except BaseException as error:  # a real node's process would exit here
                self.shutdown_error = (
                    error if isinstance(error, RayraftError) else RayraftError(f"the node failed: {error!r}")
                )
                self._on_failure(self.shutdown_error)

    def _serve(self, work: Callable[[Replica], object]) -> None:
        APPLY_CONTEXT.time = self._replica.machine.sessions.time  # a query may be answered immediately
        self._blueprint.guard_against_ray_work()
        self._now()  # for the replica's clock
        work(self._replica)
        self._run_loop_iteration()

    def _run_loop_iteration(self) -> None:
        APPLY_CONTEXT.time = self._replica.machine.sessions.time
        self._replica.turn(self._now())

    def _log_time(self) -> int:
        return self._replica.timing.log_time.read(self._now())

    # --- test controls, called within `replica_execution_context` -----------------------------------------------------

    def seconds_until_next_timer(self) -> float:
        """Return the seconds until the next call scheduled with `rayraft.after`."""
        due = self._replica.machine.services.timers.next_due_time
        return inf if due is None else max(0.0, (due - self._log_time()) / 1000)

    @property
    def instance(self) -> Any:
        """The replicated object itself."""
        return self._machine.machine._object

    def workflows(self) -> Workflows | None:
        """Return a coordinator's runs, or None if it has none or this is another kind of object."""
        return cast("Workflows | None", workflows_of(self.instance))

    def advance_log_time(self) -> None:
        """Append the current time to the log, so that it survives a restart, and run the timers that are due."""
        self._on_object_thread(self._advance_log_time)

    def _advance_log_time(self) -> None:
        replica = self._replica
        self._run_loop_iteration()
        replica.raft.propose(
            [encode_batch(CommandBatch(self._log_time(), [], replica.timing.log_time.bootstrap_time, opened=True))]
        )
        self._run_loop_iteration()
        self._inbox.put(_noop)  # the thread's deadline has moved

    def verify_replay(self) -> None:
        """Replay the log on a second object and compare. Class attributes keep the second object's values."""
        self._on_object_thread(self._verify_replay)

    def _verify_replay(self) -> None:
        self._archive_entries()
        self._machine.digests.omit_unstable_classes()
        entries = [step for step in self._history if isinstance(step, Entry)]
        self._blueprint.verify_replay(entries, self._replica.machine.digests.for_this_process())
        if self._has_restarted:
            check_round_trips(self._blueprint, self._history)

    def _archive_query(self, packet: bytes) -> None:
        if not self._blueprint.is_builtin:
            self._archive_entries()
            self._history.append(packet)

    def _archive_entries(self) -> None:
        applied = self._replica.raft.log.applied
        self._history += self._log.entries(self._archived_index + 1, applied + 1, _UNLIMITED)
        self._archived_index = applied

    def _take_snapshot(self) -> None:
        self._archive_entries()
        compaction = self._replica.snapshots.compaction
        compaction.request_snapshot()
        while compaction.is_saving_snapshot:  # skip the event loop, where a timer could change the state
            compaction.compact_if_due()

    def restart(self, *, verify: bool) -> None:
        """Replace the replica with one restored from a snapshot. Clients retry the requests in flight."""
        self._on_object_thread(partial(self._restart, verify=verify))

    def _restart(self, *, verify: bool) -> None:
        old = self._replica
        self._has_restarted = True
        self.advance_log_time()
        self._take_snapshot()
        if old.snapshots.compaction.last_snapshot_error:
            raise BadConfiguration(old.snapshots.compaction.last_snapshot_error)
        if verify:
            old.machine.digests.omit_unstable_classes()
        _, before = old.machine.digests.for_this_process()  # loading may change an image
        old.reject_all(reply(Status.BUSY))
        try:
            if verify:
                self.verify_replay()
        finally:
            old.close()
            restored = self._start_replica()
        if verify and restored != before:
            raise StateDiverged(
                f"{self._blueprint.cls.__name__} has a different state after being restored from a snapshot. Check "
                "what its __getstate__ omits, and look for attributes that change when pickled and unpickled"
            )

    def stop(self, reason: RayraftError) -> None:
        with replica_execution_context():
            self.shutdown_error = self.shutdown_error or reason
            self._replica.close()
        self._inbox.put(_noop)
        self._thread.join()

    # --- upgrades -----------------------------------------------------------------------------------------------------

    def with_machine[Result](self, work: Callable[[ObjectMachine], Result]) -> Result:
        """Return the result of ``work``, while imports and pickles resolve to the modules of the current class."""
        with replica_execution_context(), self._machine.machine.instance.loaded_class.using_stored_modules():
            return self._on_object_thread(partial(work, self._machine.machine))

    def start_replay_here(self) -> None:
        """Leave the log so far out of later replays, because the test may have reloaded the code that applied it."""
        with replica_execution_context():
            self._on_object_thread(self._take_snapshot)
            self._on_object_thread(partial(self._blueprint.start_from, self._machine))
            self._history, self._archived_index = [], self._replica.raft.log.applied

    # --- Transport and Endpoints --------------------------------------------------------------------------------------

    def send(self, messages: list[AnyMessage]) -> None:
        """Do nothing: there are no peers."""

    def refresh(self, delay_s: float = 0.0) -> None:
        """Do nothing: the members never change."""

    def close(self) -> None:
        """Do nothing: clients have no connections."""

    def submit(self, node: NodeId, request: bytes, done: ReplyCallback) -> None:
        self._inbox.put(lambda replica: replica.submit(request, done))

    def submit_traced(
        self, node: NodeId, request: bytes, done: ReplyCallback, on_steps: Callable[[LeaderSteps], None]
    ) -> None:
        self.submit(node, request, done)

    def query(self, node: NodeId, queries: bytes, done: ReplyCallback) -> None:
        if queries.startswith(_COMMAND_ENVELOPE):
            self.submit(node, queries.removeprefix(_COMMAND_ENVELOPE), done)
        else:
            self._inbox.put(lambda replica: replica.query(queries.removeprefix(_QUERY_ENVELOPE), done))

    def poll(self, node: NodeId, poll: bytes, done: ReplyCallback) -> None:
        self._inbox.put(lambda replica: replica.watch(poll.removeprefix(_POLL_ENVELOPE), done))

    def watch(self, node: NodeId, term: int, leader: NodeId, done: ReplyCallback) -> None:
        if leader != SANDBOX_NODE_ID:
            self._inbox.put(lambda replica: done(View(replica.raft.term, SANDBOX_NODE_ID, self.nodes).encode()))


def _noop(replica: Replica) -> None:
    """Do nothing. Queuing this triggers an event-loop iteration."""
