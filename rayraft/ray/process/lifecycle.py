"""The node lifecycle: bootstrap or join, start from disk, fail, and stop or be removed."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from msgspec import structs

from rayraft.archive.chain import Chain
from rayraft.archive.restoring import restore_to_disk
from rayraft.archive.urls import download_bucket
from rayraft.client.process.identity import has_exited
from rayraft.errors import (
    ClassNotLoadable,
    DamagedSnapshot,
    DirectoryInUse,
    DiskFailed,
    DiskFull,
    LostDisk,
    NodeRemoved,
    RayraftError,
    StateDiverged,
    StorageError,
    WrongDirectory,
)
from rayraft.machine.api.decorators import command_flags, marked_methods
from rayraft.machine.pickling.recursion import with_deep_stack
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import TIMER_RULES
from rayraft.raft.types import NodeId, SnapshotMeta
from rayraft.ray.machines.disk_survey import create_symlink, read_locations, write_locations
from rayraft.ray.machines.placement import Place
from rayraft.ray.process.archiver import Archiver
from rayraft.ray.process.backup_source import BACKUP_DIRECTORY, BackupSource
from rayraft.ray.process.directory_lease import acquire_lease, holding_leases
from rayraft.ray.process.disk_monitor import DiskMonitor, damaged_snapshot_error
from rayraft.ray.process.loop import EXIT_AFTER_FAILURE_SECONDS, RaftLoop
from rayraft.ray.process.metrics import DiskOutageMetrics, Metrics, resident_bytes
from rayraft.ray.process.observer import Observer
from rayraft.ray.process.oom import MemoryPressureMonitor, object_bytes_on_machine, record_clean_exit, record_oom_kill
from rayraft.ray.process.priority import limit_malloc_arenas, lower_oom_score, set_niceness
from rayraft.ray.process.runtime import Runtime
from rayraft.ray.spec import ArchiveSeed, NodeReport, NodeSpec, NodeState
from rayraft.ray.startup.initial_class import (
    INITIAL_CLASS_FILE,
    NodeMachine,
    delete_initial_class,
    describe_class,
    founding_machine,
    guess_initial_class,
    make_blank_machine,
    open_initial_class,
    record_upgrade_on_disk,
    resolve_stored_class,
    store_initial_class,
)
from rayraft.ray.wire import check_version
from rayraft.replica import Replica, ReplicaStatus
from rayraft.replica.faults.divergence import Divergence
from rayraft.sharding.layout import known_shard_count
from rayraft.storage import initial_state
from rayraft.storage.event_log import EventLog
from rayraft.storage.files import remove_temporary_files
from rayraft.storage.guards.directory_lease import DirectoryLease
from rayraft.storage.guards.identity import (
    FoundingClass,
    Identity,
    check_identity,
    create_identity,
    read_identity,
    record_initial_class,
    record_node_removed,
    seal,
)
from rayraft.storage.guards.provenance import (
    Provenance,
    read_provenance,
    record_archive_granted,
    record_previous_holder,
)
from rayraft.storage.log.preflight import check_disk
from rayraft.storage.seeding import finish_seeding, seed_chunk, seed_disk
from rayraft.storage.snapshot.file_store import FileSnapshotStore, NoSnapshot
from rayraft.storage.space import check_free_space
from rayraft.util.backoff import Backoff

PRIVATE_UMASK = 0o077  # RocksDB's files inherit this, and they contain user data
MAX_DISK_REOPEN_DELAY_SECONDS = 60.0  # between attempts to reopen a failed disk; free space is checked more often


class NodeLifecycle:
    """Moves a node through its states (`NodeState`). The base class of `rayraft.ray.process.service.NodeService`.

    Disk errors are returned by `report` and never raised to Ray, which would terminate the actor.
    """

    def __init__(self, spec: NodeSpec, runtime: Runtime) -> None:
        self._spec = spec
        self._runtime = runtime
        self._memory_monitor: MemoryPressureMonitor | None = None
        self._machine: NodeMachine | None = None
        self._initial_machine: NodeMachine | None = None  # the initial object, during bootstrap
        self._unloadable_reason = ""  # why the initial class cannot run here
        self._state = NodeState.BLANK
        self._error: RayraftError | None = None
        self._identity: Identity | None = None
        self._loop: RaftLoop | None = None
        self._lease: DirectoryLease | None = None  # held while the log is open
        self._locations = read_locations(spec.directory)
        self._backups: BackupSource | None = None
        self._disk_monitor: DiskMonitor | None = None
        self._event_log: EventLog | None = None
        self._transition_lock = threading.Lock()  # held while joining, reopening the disk, stopping or retiring
        os.umask(PRIVATE_UMASK)
        limit_malloc_arenas()
        lower_oom_score()
        if spec.niceness is not None:
            set_niceness(spec.niceness)
        self._open()
        # Loading a class swaps modules, so `report` must not do it while another thread imports them.
        self._initial_methods = _declared_methods(self._spec.machine) if self._machine is None else {}
        if self._may_recover():
            threading.Thread(target=self._open_again, name="rayraft-open", daemon=True).start()

    # --- startup ------------------------------------------------------------------------------------------------------

    def _open(self) -> None:
        """Read the node's directory, and start the node if the directory holds a fully bootstrapped identity."""
        try:
            # If this fails, Ray restarts the process with whichever version is installed by then.
            check_version(self._spec.group, self._spec.protocol, self._spec.oldest_protocol)
            identity = read_identity(self._spec.directory)
            if identity is None:
                if self._state is NodeState.FAILED:
                    self._fail_without_disk()
                return
            check_identity(
                identity,
                directory=self._spec.directory,
                group=self._spec.group,
                cluster_id=self._spec.cluster_id or None,
                node_id=self._spec.node_id,
            )
            self._identity = identity  # only after the check: never seal or mark another node's disk
            if identity.removed:
                self._on_removed()
                return
            self._state = NodeState.FORMATTED
            if identity.sealed:
                self._make_room()
                if self._spec.launch:
                    record_previous_holder(self._spec.directory, has_exited)
                with self._holding_lease():
                    self._use_founding_class(identity)
                    loop = self._open_log(identity, create=False)
                self._serve(loop, identity)
        except Exception as error:
            self._fail(error)

    def _use_founding_class(self, identity: Identity) -> None:
        """Use the class that the log started with, regardless of the class passed to `start`."""
        directory = self._spec.directory
        founding = founding_machine(directory)
        if founding is not None:
            founding, self._unloadable_reason = resolve_stored_class(founding, self._spec.machine)
        else:
            founding, same = guess_initial_class(self._spec.machine, identity)
            if same and identity.founding is not None:
                founding = store_initial_class(directory, founding)
                self._identity = record_initial_class(directory, structs.replace(identity.founding, kept=True))
        upgraded = (Path(directory) / INITIAL_CLASS_FILE).exists()
        self._spec = replace(self._spec, machine=founding, keep_class=upgraded)

    def _open_log(self, identity: Identity, *, create: bool) -> RaftLoop:
        machine, self._initial_machine = self._initial_machine or make_blank_machine(self._spec.machine), None
        if self._unloadable_reason:
            machine.serve_only_upgraded(self._unloadable_reason)
        try:
            if not create:
                check_disk(Path(self._spec.directory), identity)
            loop = RaftLoop(
                self._spec,
                identity,
                ReplicatedMachine(machine),
                create=create,
                on_failure=self._fail,
                on_removed=self._on_removed,
                runtime=self._runtime,
                fence=self._lease.ensure_valid if self._lease is not None else None,
            )
        except (DamagedSnapshot, NoSnapshot) as error:
            raise damaged_snapshot_error(self._spec.directory, error) from error
        remove_temporary_files(Path(self._spec.directory))  # safe because this process holds the log's lock
        self._machine = machine
        return loop

    def _serve(self, loop: RaftLoop, identity: Identity) -> None:
        self._loop, self._error = loop, None
        self._state = NodeState.RUNNING
        self._backups = BackupSource(self._spec, identity.cluster_id, loop)
        if self._spec.data_dir:
            create_symlink(self._spec.data_dir, self._spec.home, self._spec.node_id, self._spec.directory)
        if read_provenance(self._spec.directory).launch != self._spec.launch:
            loop.archiving.launch = self._spec.launch
        loop.archiving.wake_writer = Archiver(loop, self._spec).wake
        loop.start()
        self._disk_monitor = DiskMonitor(self._spec.directory, loop, self._backups)
        self._disk_monitor.start()
        Metrics(self._spec, loop, self._runtime).start()
        self._event_log = EventLog(self._spec.directory)
        self._event_log.record(f"started on {os.uname().nodename} as process {os.getpid()}")
        self._memory_monitor = MemoryPressureMonitor(
            self._event_log,
            lambda: object_bytes_on_machine(self._replicas_on_machine(), has_disk_state=loop.database.has_files),
        )
        self._memory_monitor.start(loop.stopped)
        Observer(loop, self._event_log, self._warning, self._runtime.report_vitals).start()

    def _may_recover(self) -> bool:
        """Return whether reopening the disk may help: it was full, had failed, or was held by another process."""
        return self._state is NodeState.FAILED and isinstance(self._error, (DiskFailed, DirectoryInUse))

    def _open_again(self) -> None:
        backoff = Backoff(EXIT_AFTER_FAILURE_SECONDS, MAX_DISK_REOPEN_DELAY_SECONDS)
        with DiskOutageMetrics(self._spec, self._runtime):
            while self._may_recover():
                time.sleep(backoff.delay)
                with self._transition_lock, contextlib.suppress(DiskFailed):
                    if self._may_recover():  # it may have been stopped or removed meanwhile
                        self._make_room()
                        self._open()
                        backoff.attempts += 1

    def _make_room(self) -> None:
        """Delete the backup and partial snapshots if there is too little free space to open the log.

        Raises DiskFull if that is not enough.
        """
        directory = Path(self._spec.directory)
        try:
            check_free_space(directory)
        except DiskFull:
            shutil.rmtree(directory / BACKUP_DIRECTORY, ignore_errors=True)
            FileSnapshotStore(directory / "snapshots").discard_partial()
            check_free_space(directory)

    def _fail(self, error: Exception) -> None:
        if not isinstance(error, RayraftError):
            error = StorageError("".join(traceback.format_exception(error)))
        self._error, self._state = error, NodeState.FAILED
        self._runtime.report_vitals(None)
        if self._event_log is not None and not isinstance(error, LostDisk):
            self._event_log.record(f"failed: {error}")
        print(
            f"rayraft: node {self._spec.node_id} of {self._spec.group!r} failed: {error}", file=sys.stderr, flush=True
        )

    def _fail_without_disk(self) -> None:
        spec = self._spec
        self._fail(
            LostDisk(
                f"node {spec.node_id} of {spec.group!r} is a member, but its data directory {spec.directory} is "
                "missing or empty. A node that lost its data must not vote under its old ID. Restore the directory, "
                "or replace the node with a new one"
            )
        )

    def _on_removed(self) -> None:
        """Mark the disk as removed so that this node never rejoins the group."""
        on_disk, own = read_identity(self._spec.directory), self._identity
        if on_disk is not None and own is not None and on_disk.disk_id == own.disk_id:  # not emptied or reused
            self._identity = record_node_removed(self._spec.directory)
        self._release_lease()
        self._state, self._loop = NodeState.REMOVED, None
        self._runtime.report_vitals(None)
        self._error = NodeRemoved(
            f"node {self._spec.node_id} was removed from {self._spec.group!r}. Its directory {self._spec.directory} "
            "is no longer needed"
        )

    # --- bootstrapping and joining ------------------------------------------------------------------------------------

    def format(
        self, cluster_id: str, voters: tuple[NodeId, ...], witnesses: tuple[NodeId, ...] = (), awaiting: bool = False
    ) -> NodeReport:
        """Run the first phase of bootstrap: write an identity to the blank disk.

        Unless the node joins or is ``awaiting`` a restore, also construct the object and report its digest.
        """
        constructs = bool(voters) and not awaiting
        self._format(cluster_id, voters, witnesses, awaiting=awaiting, constructs=constructs)
        machine = self._initial_machine if constructs and self._state is NodeState.FORMATTED else None
        return replace(self.report(), initial=b"" if machine is None else machine.digest())

    def _format(
        self,
        cluster_id: str,
        voters: tuple[NodeId, ...],
        witnesses: tuple[NodeId, ...],
        *,
        awaiting: bool,
        constructs: bool,
    ) -> None:
        try:
            if self._state in (NodeState.BLANK, NodeState.FORMATTED):
                delete_initial_class(self._spec.directory)
                self._initial_machine = make_blank_machine(self._spec.machine)
                if constructs:
                    self._initial_machine.construct()
                    self._initial_machine.snapshots.check_picklable()
            if self._state is NodeState.BLANK:
                self._identity = create_identity(
                    self._spec.directory,
                    group=self._spec.group,
                    cluster_id=cluster_id,
                    node_id=self._spec.node_id,
                    voters=voters,
                    witnesses=witnesses,
                    awaiting=awaiting,
                    object_id=self._spec.object_id,
                )
                self._state = NodeState.FORMATTED
        except Exception as error:
            self._fail(error)

    def holds_restored_state(self) -> bool:
        """Return whether an interrupted restore has used this unsealed disk."""
        return self._identity is not None and initial_state.is_restored(Path(self._spec.directory), self._identity)

    def prepare_initial_state(
        self, cluster_id: str, voters: tuple[NodeId, ...], witnesses: tuple[NodeId, ...]
    ) -> NodeReport:
        """Like `format`, but only the first voter constructs the object, and saves it for the others to `plant`."""
        constructs = self._spec.node_id == voters[0]
        self._format(cluster_id, voters, witnesses, awaiting=False, constructs=constructs)

        def prepare(directory: Path, identity: Identity) -> None:
            machine = self._initial_machine
            assert machine is not None
            initial_state.discard(directory)
            if constructs:
                machine.services.initial_rows = machine.instance.initial_rows()
            if constructs or identity.node_id in identity.witnesses:
                state = ReplicatedMachine(machine)
                state.sessions.rules = TIMER_RULES  # every version that bootstraps this way supports them
                with_deep_stack(lambda: initial_state.save(directory, state.save))

        return self._change_unsealed_disk(prepare)

    def initial_state_warnings(self) -> list[str]:
        """Return what the saved initial state does not preserve."""
        return [] if self._initial_machine is None else self._initial_machine.snapshots.losses.messages

    def read_initial_state(self, offset: int) -> bytes:
        return initial_state.read_chunk(Path(self._spec.directory), offset)

    def install_initial_state(self) -> NodeReport:
        """Start the log after the initial state that this node has saved or received. `seal` follows."""
        return self._change_unsealed_disk(initial_state.install)

    def _change_unsealed_disk(self, change: Callable[[Path, Identity], None]) -> NodeReport:
        if self._state is NodeState.FORMATTED and self._identity is not None:
            try:
                with holding_leases([directory := Path(self._spec.directory)]) as ensure_valid:
                    change(directory, self._identity)
                    ensure_valid()
            except Exception as error:
                self._fail(error)
        return self.report()

    def seal(self, archive: str = "") -> NodeReport:
        """Run the second phase of bootstrap: start participating, now that every node has an identity.

        A running node starts uploading to ``archive``. This is for a stuck group, which cannot confirm that in its log.
        """
        if archive and self._loop is not None:
            record_archive_granted(self._spec.directory, archive, self._spec.launch)
            self._loop.archiving.launch = ""
            self._loop.run(lambda replica: replica.archiving.wake_writer())
        if self._state is NodeState.FORMATTED and self._identity is not None:
            try:
                if self._identity.awaiting:
                    seal(self._spec.directory)  # raises an error with the reason
                # Store the class and log first: a sealed disk without a log counts as lost, and one without its class
                # could run a different class.
                self._spec = replace(self._spec, machine=store_initial_class(self._spec.directory, self._spec.machine))
                if self._spec.keep_class:
                    record_upgrade_on_disk(self._spec.directory)
                with self._holding_lease():
                    loop = self._open_log(self._identity, create=True)
                    self._identity = seal(self._spec.directory, self._describe())
                self._serve(loop, self._identity)
            except Exception as error:
                self._fail(error)
        return self.report()

    def _describe(self) -> FoundingClass | None:
        """Describe the initial class. Return None if the state came from a backup of an upgraded group."""
        assert self._machine is not None
        return None if self._machine.version else structs.replace(describe_class(self._machine.cls), kept=True)

    def plant(self, meta: SnapshotMeta, offset: int, data: bytes) -> int:
        """Seed the disk with the next backup chunk, between `format` and `seal`. Return the total bytes stored."""
        return seed_chunk(Path(self._spec.directory), meta, offset, data)

    def planted(self, meta: SnapshotMeta, seed: ArchiveSeed | None = None) -> NodeReport:
        """Finish seeding: make the stored backup the snapshot that the log starts from, or download ``seed``."""
        if self._state is NodeState.FORMATTED and self._identity is not None:
            try:
                directory, configuration = Path(self._spec.directory), meta.configuration
                machine = ReplicatedMachine(self._initial_machine or make_blank_machine(self._spec.machine))
                bare = machine.save if self._spec.node_id in configuration.witnesses else None
                if seed is not None:
                    meta = SnapshotMeta(seed.closing.index, seed.closing.term, configuration)
                with holding_leases([directory]) as ensure_valid:
                    if seed is not None and bare is None:
                        chain = Chain(download_bucket(seed.url))
                        fill = partial(restore_to_disk, chain, seed.point, seed.closing, configuration)
                        self._identity = seed_disk(directory, self._identity, configuration, fill)
                    else:
                        self._identity = finish_seeding(directory, self._identity, meta, bare)
                    ensure_valid()
            except Exception as error:
                self._fail(error)
        return self.report()

    def join(self, cluster_id: str) -> NodeReport:
        """Start on a blank disk, as a node that a running group is about to add.

        A used disk is refused because its contents may belong to another node or group.
        """
        with self._transition_lock:
            if self._state is not NodeState.BLANK:
                used = WrongDirectory(f"{self._spec.directory} was already used by a node. Choose an empty directory")
                self._fail(self._error or used)
                return self.report()
            self.format(cluster_id, ())
            return self.seal()

    # --- status -------------------------------------------------------------------------------------------------------

    def report(self) -> NodeReport:
        """Return this node's status, even if it is not serving."""
        refused = self._guard_error() is not None
        running = self._loop is not None and self._state is NodeState.RUNNING and not refused
        replica = self._replica_status() if running else None
        diverged = replica is not None and replica.diverged
        archiving = self._loop.archiving if self._loop is not None and running else None
        held_points = archiving.branch_points if archiving is not None and archiving.is_held else None
        provenance = self._provenance() if running else Provenance()
        return NodeReport(
            node_id=self._spec.node_id,
            state=NodeState.FAILED if refused else NodeState.DIVERGED if diverged else self._state,
            error=self._error or _divergence_error(self._spec.node_id, replica) or self._warning(),
            identity=self._identity,
            pid=os.getpid(),
            directory=self._spec.directory,
            methods=self._methods(),
            sealed=self._machine.sealed if self._machine is not None else {},
            host=os.uname().nodename,
            rss_bytes=resident_bytes(),
            disk_bytes=_directory_bytes(self._spec.directory),
            replica=replica,
            home=self._spec.home,
            places=dict(self._locations),
            replaces=self._spec.replaces,
            machine=self._machine.cls.__name__ if self._machine is not None else "",
            version=self._machine.version if self._machine is not None else 0,
            recovery=self._loop.recovery_seconds if self._loop is not None else None,
            niceness=os.getpriority(os.PRIO_PROCESS, 0),
            callers=self._loop.link_count if self._loop is not None else 0,
            memory_warning=self._memory_monitor.object_warning if running and self._memory_monitor is not None else "",
            launch=self._spec.launch,
            is_held=held_points is not None,
            branch_points=held_points or (),
            own_archives=provenance.own_archives,
            copied_from=provenance.source,
            may_have_twin=provenance.may_have_twin,
            shard_count=known_shard_count(self._machine.services.shard) if self._machine is not None else 1,
        )

    def awaited_peers(self, failed: tuple[NodeId, ...]) -> list[NodeId] | None:
        """Stop waiting for ``failed`` in a cold start. Return the peers still awaited, or None if not running."""
        loop = self._loop
        if loop is None or self._state is not NodeState.RUNNING:
            return None
        loop.post(lambda _: loop.guard.stop_awaiting(failed))
        return sorted(loop.guard.awaited_peers)

    def note_places(self, places: Mapping[NodeId, Place]) -> None:
        """Persist the locations of the group's nodes. A cold start needs them if a machine is down."""
        known = {**self._locations, **places}
        if self._state is NodeState.RUNNING and known != self._locations:
            write_locations(self._spec.directory, known)
            self._locations = known

    def _warning(self) -> RayraftError | None:
        return self._guard_error() or (
            self._disk_monitor.warning if self._disk_monitor is not None and self._state is NodeState.RUNNING else None
        )

    def _methods(self) -> dict[str, bool]:
        return self._machine.methods if self._machine is not None else self._initial_methods

    # --- shutdown -----------------------------------------------------------------------------------------------------

    def retire(self, cluster_id: str | None = None) -> None:
        """Stop this non-member, which may be unaware of its removal. Mark its disk if ``cluster_id`` matches."""
        # A join in progress finishes and is then marked; a later join finds the node stopped.
        with self._transition_lock:
            if self._state is NodeState.BLANK:
                self._state = NodeState.STOPPED
            if self._identity is None or self._state is NodeState.REMOVED:
                return
            if cluster_id in (None, self._identity.cluster_id):
                if self._loop is not None:
                    self._loop.stop()
                self._on_removed()

    def stop(self) -> None:
        """Close the disk cleanly so that the process can exit."""
        with self._transition_lock:
            if self._loop is not None:
                self._loop.stop()
                record_clean_exit(self._spec.directory)
            self._release_lease()
            self._state = NodeState.STOPPED

    def _state_machine(self) -> NodeMachine:
        if self._machine is None:
            raise StorageError(f"node {self._spec.node_id} is {self._state.value}, not running")
        return self._machine

    def _running(self) -> RaftLoop:
        if self._loop is None or self._state is not NodeState.RUNNING:
            raise self._error or StorageError(f"node {self._spec.node_id} is {self._state.value}, not running")
        return self._loop

    @contextlib.contextmanager
    def _holding_lease(self) -> Iterator[None]:
        """Acquire the directory's lease, and keep it unless the block fails."""
        lease = self._lease = acquire_lease(self._spec.directory)
        lease.keep_alive(lambda error: self._loop.fail(error) if self._loop is not None else None)
        try:
            record_oom_kill(self._spec.directory)  # first, because loading the state may exhaust the memory
            yield
            lease.renew()  # the lease may have expired during a long log replay
        except BaseException:
            lease.release()
            raise

    def _replica_status(self) -> ReplicaStatus | None:
        """Return the replica's status, or None if the node stops or fails before it can answer."""
        try:
            status: ReplicaStatus = self._running().run(Replica.status)
        except RayraftError:
            if self._loop is not None and not self._loop.stopped.is_set():
                raise
            return None
        return status

    def _provenance(self) -> Provenance:
        """A node reports even if its disk has just failed."""
        try:
            return read_provenance(self._spec.directory)
        except StorageError:
            return Provenance(own_archives=(), may_have_twin=True)

    def _guard_error(self) -> LostDisk | None:
        """Return why a running node refuses to serve. It stays up so that its peers learn what it knows."""
        loop = self._loop
        return loop.guard.error if loop is not None and self._state is NodeState.RUNNING else None

    def _release_lease(self) -> None:
        """Release the lease, unless the node thread is hung and could still write."""
        if self._lease is not None and (self._loop is None or self._loop.stopped.is_set()):
            self._lease.release()

    def _replicas_on_machine(self) -> int:
        """Return how many of the group's replicas are on this machine."""
        members = self._loop.view.members if self._loop is not None else ()
        witnesses = self._identity.witnesses if self._identity is not None else ()
        homes = [self._locations.get(member) for member in members if member not in witnesses]
        return max(1, homes.count(self._spec.home))


def _declared_methods(founding: bytes) -> dict[str, bool]:
    try:
        cls, *_ = open_initial_class(founding)
    except ClassNotLoadable:  # reported by `format`, or when the disk is opened
        return {}
    return command_flags(marked_methods(cls))


def _divergence_error(node: NodeId, replica: ReplicaStatus | None) -> StateDiverged | None:
    """Return the error to report if the replicas diverged and this node may be wrong, or else None."""
    if replica is not None and replica.replay_refusal:
        return StateDiverged(replica.replay_refusal)  # older clients cannot unpickle its subclass
    divergence: Divergence | None = replica.divergence if replica is not None else None
    if (
        replica is None
        or divergence is None
        or (divergence.over and not replica.diverged)
        or node not in divergence.nodes
    ):
        return None
    now = "not serving, and being rebuilt from another node's snapshot" if replica.diverged else ("still serving")
    return StateDiverged(f"{divergence}; node {node}: {now}")


def _directory_bytes(directory: str) -> int:
    total = 0
    for folder, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(OSError):  # a running database creates and deletes files
                info = os.stat(os.path.join(folder, name))
                total += min(info.st_size, 512 * info.st_blocks)  # the tail of a write-ahead log is sparse
    return total
