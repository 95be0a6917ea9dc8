"""The node side of a backup: save the state while serving, then return it in chunks."""

import secrets
import shutil
import threading
import time
from pathlib import Path

from rayraft.errors import StorageError
from rayraft.machine.code.canonical import qualified_class_name
from rayraft.machine.wire.requests import Consistency, Status, encode_queries, pack_calls
from rayraft.raft.types import SnapshotMeta
from rayraft.ray.discovery.names import object_name_of, shard_name
from rayraft.ray.process.loop import RaftLoop
from rayraft.ray.spec import NodeSpec
from rayraft.replica.replica import Replica
from rayraft.replica.snapshots.checkpointer import Checkpointer
from rayraft.replica.snapshots.snapshotter import RetryWithoutFork, SnapshotNotSaved
from rayraft.replica.snapshots.trial_load import trial_for
from rayraft.sharding.layout import known_shard_count
from rayraft.storage.backup import BackupHeader
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from rayraft.versions import __version__

BACKUP_DIRECTORY = "backup"  # relative to the node's directory
CHUNK_BYTES = 1 << 20
HEADER_WAIT_SECONDS = 5.0  # how long one call waits for the state to be saved
BACKUP_ABANDONED_AFTER_SECONDS = 60.0  # a backup is abandoned after this long without a call
SNAPSHOT_TIMEOUT_SECONDS = 3600.0
POLL_SECONDS = 0.02


class BackupSource:
    """Serves one backup at a time. The file is kept next to the node's snapshots until it is downloaded.

    An abandoned file is deleted after `BACKUP_ABANDONED_AFTER_SECONDS`, or when the node restarts.
    """

    def __init__(self, spec: NodeSpec, cluster_id: str, loop: RaftLoop) -> None:
        self._spec, self._cluster_id, self._loop = spec, cluster_id, loop
        self._directory = Path(spec.directory) / BACKUP_DIRECTORY
        self._lock = threading.Lock()  # remote calls arrive on several threads
        self._ticket = ""
        self._last_used = 0.0
        self._snapshot_meta = SnapshotMeta()
        self._taken_at = 0.0
        self._class_name = self._group = ""
        self._clear()

    def begin(self) -> str:
        """Start saving the state, and return a ticket for the other calls.

        The state includes every command that was acknowledged before this call.
        """
        with self._lock:
            if self._ticket and not self._is_idle():
                raise StorageError(f"node {self._spec.node_id} is already serving a backup to another caller")
            self._clear()
            self._wait_for_commits()
            self._store = FileSnapshotStore(self._directory)
            self._snapshotter = Checkpointer(self._store, self._loop.database, SNAPSHOT_TIMEOUT_SECONDS, is_backup=True)
            self._taken_at = time.time()
            self._snapshot_meta = self._loop.run(self._begin_snapshot)
            self._ticket, self._last_used = secrets.token_hex(8), time.monotonic()
            return self._ticket

    def _wait_for_commits(self) -> None:
        """Run an empty linearizable query, which waits until all earlier commits are applied."""
        answer = self._loop.request("query", encode_queries(pack_calls([]), Consistency.FOLLOWER))
        if answer[0] != Status.OK:
            raise StorageError(
                f"node {self._spec.node_id} cannot determine the commit index: {Status(answer[0]).name} {answer[1:]!r}"
            )

    def _begin_snapshot(self, replica: Replica) -> SnapshotMeta:
        """Start the snapshot. This runs on the node thread, so the state is consistent."""
        index = replica.raft.log.applied
        term = replica.raft.log.term(index)
        if replica.halted is not None or term is None:
            raise StorageError(f"node {self._spec.node_id} is being rebuilt, so its state cannot be backed up")
        meta = SnapshotMeta(index, term)
        self._class_name = qualified_class_name(replica.machine.instance.cls)  # an upgrade may have changed it
        # A shard number in the name tells every version that the file is only a part of the object.
        is_first_of_several = known_shard_count(replica.machine.services.shard) > 1
        self._group = shard_name(object_name_of(self._spec.group), 0) if is_first_of_several else self._spec.group
        save = replica.machine.backup_view()
        self._snapshotter.begin(meta, save, replica.apply_pause.at(index), trial_for(replica.machine))
        return meta

    def header(self, ticket: str) -> BackupHeader | None:
        """Return the file's header, or None if the file is still incomplete after `HEADER_WAIT_SECONDS`."""
        deadline = time.monotonic() + HEADER_WAIT_SECONDS
        with self._lock:
            self._validate_ticket(ticket)
            while self._snapshotter.busy and self._poll_snapshot() is None:
                if time.monotonic() > deadline:
                    return None
                time.sleep(POLL_SECONDS)
            return BackupHeader(
                group=self._group,
                cluster_id=self._cluster_id,
                index=self._snapshot_meta.index,
                term=self._snapshot_meta.term,
                taken_at=self._taken_at,
                machine_name=self._class_name,
                machine=self._spec.machine,
                actor_options=dict(self._spec.actor_options),
                rayraft=__version__,
                snapshot_bytes=self._store.size(self._snapshot_meta),
            )

    def _poll_snapshot(self) -> SnapshotMeta | None:
        try:
            return self._snapshotter.poll()
        except RetryWithoutFork:
            self._snapshot_meta = self._loop.run(self._begin_snapshot)
            return None
        except SnapshotNotSaved as error:
            self._clear()
            reason = error.__cause__ or error  # the outer message is about log compaction
            raise StorageError(f"node {self._spec.node_id} could not save its state for a backup: {reason}") from error

    def read(self, ticket: str, offset: int) -> bytes:
        """Return the chunk at ``offset``, or empty bytes at the end of the file."""
        with self._lock:
            self._validate_ticket(ticket)
            return self._store.read(self._snapshot_meta, offset, CHUNK_BYTES)

    def end(self, ticket: str) -> None:
        with self._lock:
            if ticket == self._ticket:
                self._clear()

    def expire(self) -> None:
        """Abandon the backup if it has been idle for `BACKUP_ABANDONED_AFTER_SECONDS`. Call this periodically."""
        if self._lock.acquire(blocking=False):  # a held lock means that the backup is in use
            try:
                if self._ticket and self._is_idle():
                    self._clear()
            finally:
                self._lock.release()

    def _is_idle(self) -> bool:
        return time.monotonic() - self._last_used >= BACKUP_ABANDONED_AFTER_SECONDS

    def _validate_ticket(self, ticket: str) -> None:
        if not ticket or ticket != self._ticket:
            raise StorageError(f"node {self._spec.node_id} no longer has this backup. Start a new one")
        self._last_used = time.monotonic()

    def _clear(self) -> None:
        if self._ticket:
            self._snapshotter.close()
        self._ticket = ""
        shutil.rmtree(self._directory, ignore_errors=True)
