"""The node actor: what other nodes, clients and operators can ask of one node."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from typing import Any, TypeVar

import cloudpickle
import ray

from rayraft.client.leader import View
from rayraft.errors import (
    StorageError,
    UpgradeFailed,
)
from rayraft.machine.code.classes import load_class, sources_with
from rayraft.machine.code.fingerprint import Code, code_of
from rayraft.machine.code.migration import NewAttributes, new_attributes
from rayraft.machine.requests import Status, reply
from rayraft.raft.types import NodeId
from rayraft.ray.ends import which_ended
from rayraft.ray.founding import (
    expect_upgrades,
    store_founding,
)
from rayraft.ray.offers import Offer
from rayraft.ray.process.backup_source import BackupSource
from rayraft.ray.process.lifecycle import Lifecycle
from rayraft.ray.process.runtime import InRay, Runtime
from rayraft.ray.spec import NodeSpec, NodeState
from rayraft.ray.wire import join
from rayraft.replica import Replica
from rayraft.replica.forked import POLL_EVERY, Copy, CopyFailed, OutOfHeadroom, fork, fork_fits
from rayraft.replica.headroom import headroom, megabytes, memo_bytes, state_bytes
from rayraft.replica.pausing import Reader
from rayraft.storage.backup import BackupHeader
from rayraft.storage.journal import read_events

Result = TypeVar("Result")
Method = TypeVar("Method", bound=Callable[..., Any])
WATCH_SECONDS = 30.0
PRESENCE_SECONDS = 60.0
SMALL_STATE = 64 << 20  # bytes; below this, buffers and caches dominate the estimate of the object's size
DIGEST_SECONDS = 120.0  # a copy waits for its turn on the machine, for up to `forked.LONGEST_WAIT`


def concurrency_groups(links: bool) -> dict[str, int]:
    """Return how many threads each kind of remote call gets; calls that may wait have threads of their own.

    Keep the numbers low: every hundred threads delay the end of a killed process, and so its detection, by 2 ms.
    """
    if links:
        return {"peer": 8, "client": 24, "watch": 16, "presence": 4}
    return {"peer": 24, "client": 64, "watch": 64, "presence": 10}


def answered_in(threads: str) -> Callable[[Method], Method]:
    """Mark a method whose calls get threads of their own, among those of `concurrency_groups`."""

    def mark(method: Method) -> Method:
        method.threads = threads  # type: ignore[attr-defined]
        marked: Method = ray.method(concurrency_group=threads)(method)
        return marked

    return mark


class Node(Lifecycle):
    """The remote interface. Every wait has a time limit, and no wait holds a slot that is needed to end it."""

    def __init__(self, spec: NodeSpec, runtime: Runtime | None = None, *machine: bytes) -> None:
        """``machine`` is ``spec.machine`` in parts, see `rayraft.ray.operate.actors.create_actor`."""
        self._watchers = 0
        # With more watches than this, answer new ones at once, so that the slots never run out.
        self._max_watchers = concurrency_groups(spec.links)["watch"] * 3 // 4
        self._watch_lock = threading.Lock()
        super().__init__(replace(spec, machine=join(machine)) if machine else spec, runtime or InRay())

    # --- calls of other nodes -----------------------------------------------------------------------------------------

    @answered_in("peer")
    def deliver(self, *parts: bytes) -> bytes:
        """Receive messages from a node that has no link to this one. Returns messages for it."""
        if self._loop is None:
            if self._state is NodeState.BLANK:
                self._fail_without_disk()  # the sender takes this node for a member
            return b""
        return self._loop.deliver(join(parts))

    @answered_in("peer")
    def greet(self, node: NodeId, offer: Offer | None) -> Offer | None:
        """Exchange offers with a node whose process is new, or has lost its link to this one."""
        return self._loop.greeted(node, offer) if self._loop is not None else None

    @answered_in("presence")
    def presence(self) -> None:
        """Wait. Followers hold this call open: when it breaks, they know at once that this process is gone."""
        if self._loop is not None:
            self._loop.stopped.wait(PRESENCE_SECONDS)
            if self._state is NodeState.FAILED and self._error is not None:
                raise self._error  # the process is about to end

    # --- calls of clients ---------------------------------------------------------------------------------------------

    @answered_in("peer")
    def offer_link(self) -> Offer | None:
        """Return where this process accepts links; None where all calls are remote calls."""
        return self._loop.offer if self._loop is not None else None

    @answered_in("client")
    def submit(self, *parts: bytes) -> bytes:
        """Carry out one encoded request of commands. Returns the encoded reply."""
        return self._ask("submit", join(parts))

    @answered_in("client")
    def query(self, *parts: bytes) -> bytes:
        """Answer encoded queries. Returns the encoded reply."""
        return self._ask("query", join(parts))

    @answered_in("client")
    def order(self, data: bytes) -> bytes:
        """Carry out an operator's order (`rayraft.replica.administration`), then return the encoded reply."""
        return self._ask("order", data)

    def _ask(self, kind: str, data: bytes) -> bytes:
        if self._loop is None or self._state is not NodeState.RUNNING:
            return reply(Status.FAILED, str(self._error or self._state.value).encode())
        return self._loop.ask(kind, data)

    @answered_in("watch")
    def watch(self, term: int, leader: NodeId) -> bytes:
        """Wait until this node knows another leader or term than the caller, or other members than now.

        Waits for at most `WATCH_SECONDS`, then returns what it knows.
        """
        if self._loop is None:
            return View().encode()
        with self._room_to_wait() as has_room:
            if not has_room:
                return self._loop.view.encode()
            return self._loop.wait_for_view(term, leader, WATCH_SECONDS).encode()

    @answered_in("watch")
    def poll(self, data: bytes) -> bytes:
        """Wait for events of the feed (`rayraft.machine.feed`). Returns the encoded reply."""
        with self._room_to_wait() as has_room:
            return self._ask("watch", data) if has_room else reply(Status.BUSY)

    @contextlib.contextmanager
    def _room_to_wait(self) -> Iterator[bool]:
        with self._watch_lock:
            has_room = self._watchers < self._max_watchers
            self._watchers += has_room
        try:
            yield has_room
        finally:
            with self._watch_lock:
                self._watchers -= has_room

    # --- calls of operators -------------------------------------------------------------------------------------------

    def upgraded_class(self) -> bytes:
        """Return the present class as an upgrade has brought it. Empty: it is the founding one."""
        return self._machine.upgraded_class if self._machine is not None else b""

    def sharding(self) -> tuple[dict[str, Any], bytes]:
        """Return which part of a spread object this group has, and the pickled routes of its methods.

        The first group also knows the ``table`` (`rayraft.machine.table`), if keys were ever moved.
        """
        machine = self._machine
        if machine is None:
            return {}, b""
        shard = machine.services.shard
        known = {"number": shard.number, "of": shard.of, "table": shard.table} if shard.of else {}
        return known, cloudpickle.dumps(machine.routes)

    def prepare_upgrade(self, packed: bytes) -> int:
        """Try to upgrade a copy of the state to the class in ``packed``. Returns the current version of the class.

        Raises UpgradeFailed, ClassNotLoadable.
        """
        machine = self._state_machine()
        stores = self._identity is None or self._spec.node_id not in self._identity.witnesses

        def between_turns(_: Replica) -> tuple[bytes, int]:
            if stores:  # in this thread: meanwhile imports find the new modules, and no other thread may notice
                load_class(packed, machine.cls)
            return machine.pickled_state(), machine.version

        if stores:
            _check_upgrade_fits(self, 0)
        state, version = _when_not_paused(self, between_turns)
        if stores:
            _check_upgrade_fits(self, len(state))
            machine.rehearse(state, packed)
        store_founding(self._spec.directory, self._spec.machine)
        expect_upgrades(self._spec.directory)
        self._spec = replace(self._spec, keep_class=True)
        return int(version)

    def new_attributes(self, packed: bytes) -> NewAttributes:
        """Return the attributes that the constructor of the class in ``packed`` sets and the state lacks.

        Raises ClassNotLoadable, UpgradeFailed.
        """
        machine = self._state_machine()
        _check_upgrade_fits(self, 0)

        def between_turns(_: Replica) -> NewAttributes:
            return new_attributes(machine.live_object(), load_class(packed, machine.cls), self._spec.machine)

        return _when_not_paused(self, between_turns)

    def left_behind(self, packed: bytes) -> list[str]:
        """Return the classes of stored objects that the code of the class in ``packed`` does not have."""
        machine = self._machine
        if machine is None:
            return []
        _check_upgrade_fits(self, 0)
        return _when_not_paused(self, lambda _: machine.left_behind(packed))

    def code(self, modules: Collection[str]) -> Code:
        """Return the code of this node's class. ``modules`` are those that the caller's class uses."""
        cls = self._state_machine().cls
        return code_of(cls, modules, sources_with(cls))

    def digest(self) -> tuple[int, bytes]:
        """Return the applied index and the digest of the object's state there, without the clients' sessions.

        So a copy that was made from a backup has the same digest. A witness has no state, and an empty digest.
        """
        try:
            with contextlib.suppress(OutOfHeadroom):
                return _digest(self, may_fork=True)
            return _digest(self, may_fork=False)
        except CopyFailed as error:
            raise StorageError(
                f"node {self._spec.node_id} could not compute the digest of its state: {error}"
            ) from None

    def spec(self) -> NodeSpec:
        """Return what this node was started with: the pattern for another node."""
        return self._spec

    def events(self) -> list[tuple[float, str, bool]]:
        """Return what this node has noted of the last week."""
        return [tuple(event) for event in read_events(self._spec.directory)]  # type: ignore[misc]

    @answered_in("peer")
    def which_ended(self, processes: Collection[str]) -> dict[str, bool | None]:
        """Return for each process whether it has ended; None for those that did not run on this machine."""
        return which_ended(processes)

    def silent_processes(self) -> dict[str, float]:
        """Answer a supervisor of an earlier version: nodes ask about silent processes themselves."""
        return {}

    def processes_ended(self, processes: Collection[str]) -> None:
        """Take what a supervisor of an earlier version tells. Nothing follows from it, for the same reason."""

    def campaign(self) -> None:
        """Stand for election now, not after the timeout. Does nothing where there is a leader."""
        self._running().run(lambda replica: replica.raft.campaign() if not replica.raft.leader else None)

    def take_snapshot(self) -> int:
        """Have the state saved soon. Returns the lowest index that the snapshot may have."""

        def order(replica: Replica) -> int:
            replica.compaction.order()
            return replica.raft.log.applied

        index: int = self._running().run(order)
        return index

    def backup_begin(self) -> str:
        """Begin to save the state for a backup (`rayraft.ray.operate.backup`).

        Returns the ticket for the three calls below.
        """
        self._running()
        return self._backup().begin()

    def backup_header(self, ticket: str) -> BackupHeader | None:
        return self._backup().header(ticket)

    def backup_read(self, ticket: str, offset: int) -> bytes:
        return self._backup().read(ticket, offset)

    def backup_end(self, ticket: str) -> None:
        self._backup().end(ticket)

    def _backup(self) -> BackupSource:
        if self._backups is None:
            raise StorageError(f"node {self._spec.node_id} is not running, so it has no backup")
        return self._backups


def _check_upgrade_fits(node: Node, pickled: int) -> None:
    """Raise UpgradeFailed unless there is headroom for an upgrade: in the log, it would get every node killed.

    A migration holds the old object, the new one, and a pickle and a memo of each. Colocated nodes migrate at the
    same time. ``pickled`` is the size of the pickle that this process holds already, or 0 before there is one.
    """
    size = state_bytes() - pickled
    if size < SMALL_STATE:
        return
    witnesses = node._identity.witnesses if node._identity is not None else ()
    here = sum(place == node._spec.home and other not in witnesses for other, place in node._places.items())
    # Until the pickle exists, the object's size stands in for that of both pickles.
    needed, free = max(1, here) * (size + (2 * pickled or size) + 2 * memo_bytes()), headroom() + pickled
    if needed > free:
        raise UpgradeFailed(
            f"node {node._spec.node_id} has too little memory for an upgrade, which copies the object: its machine "
            f"needs about {megabytes(needed)} free and has {megabytes(free)}. Nothing was changed. Give it more "
            "memory, or make the object smaller first"
        )


def _when_not_paused(node: Node, function: Callable[[Replica], Result]) -> Result:
    """Run ``function`` between two turns while no thread reads the state: loading a class would disturb that."""
    while True:
        done: list[Result] = node._running().run(lambda replica: [] if replica.pause.readers else [function(replica)])
        if done:
            return done[0]
        time.sleep(POLL_EVERY)


def _digest(node: Node, *, may_fork: bool) -> tuple[int, bytes]:
    index, worker = node._running().run(lambda replica: _begin_digest(replica, may_fork=may_fork))
    return index, b"" if worker is None else worker.wait(DIGEST_SECONDS)


def _begin_digest(replica: Replica, *, may_fork: bool) -> tuple[int, Copy | Reader | None]:
    """Compute the digest in a forked copy of the process if one fits, else in a thread while the node pauses.

    With a million keys it takes a second. A leader that stands still for so long is deposed.
    """
    index, digest = replica.raft.log.applied, replica.machine.machine.digest
    if replica.raft.is_witness:
        return index, None
    if may_fork and fork_fits():
        with contextlib.suppress(OSError):
            return index, fork(digest)
    reader = Reader(digest)
    replica.pause.during(reader, index)
    return index, reader
