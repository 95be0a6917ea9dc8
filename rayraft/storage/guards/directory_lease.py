"""A lease on a node's directory, for file systems whose locks are not visible to other hosts.

The holder creates ``lease-N`` exclusively and increments a heartbeat counter in it. A successor watches that counter,
creates ``lease-N+1``, deletes ``lease-N`` and waits until the old lease has expired. This needs an atomic ``O_EXCL``
and close-to-open consistency, but neither locks nor synchronized clocks.

A host's mount type says nothing about other hosts: the local disk of a file server is their shared file system. So
every holder is fenced, and every successor assumes that the holder is remote unless the lease file proves otherwise.
"""

import contextlib
import errno
import os
import re
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec

from rayraft.errors import DirectoryInUse, LostDisk, StorageError
from rayraft.storage.files import private_opener, sync_directory
from rayraft.storage.log.locking import DirectoryLock
from rayraft.storage.space import translate_disk_errors
from rayraft.util.process_state import ProcessState
from rayraft.util.ticks import seconds_to_next_tick

HEARTBEAT_SECONDS = 2.0
REVOKE_AFTER_SECONDS = 5.0  # time without a heartbeat before a lease is revoked
LEASE_SECONDS = 5.0  # measured from the start of a renewal
MAX_CLOCK_RATE_RATIO = 1.1  # a successor's clock may run this much faster than the holder's
POLL_SECONDS = 0.25
_FILE_PATTERN = re.compile(r"lease-(\d+)")
_PENDING, _RELEASED = b"pending", b"released"  # written in place of the counter
_HEARTBEAT_FIELD_BYTES = 16  # width of the first line, which is overwritten in place
_ROCKSDB_LOCK_FILE = "log/rocksdb/LOCK"


class LeaseOwner(msgspec.Struct, frozen=True):
    """The process that holds a lease."""

    host: str = ""
    process: str = ""  # see `rayraft.this_process`
    boot: str = ""  # the kernel's boot id
    ray_address: str = ""


class _StoredOwner(LeaseOwner, frozen=True):
    inode: int = 0  # the lease file's inode when it was created
    locked: bool = False  # see `LeaseState.has_kernel_lock`; the leases of older releases lack this
    directory: str = ""  # the real path that the holder used


class LeaseState(NamedTuple):
    """The newest lease of a directory."""

    generation: int
    heartbeat: bytes
    owner: LeaseOwner
    was_file_copied: bool  # the file was copied since it was created
    has_kernel_lock: bool = False  # its holder mounts the directory as a local disk, and locks it until it exits
    directory: str = ""  # where it was created; empty if unknown

    @property
    def is_released(self) -> bool:
        return self.heartbeat == _RELEASED


def read_lease(directory: Path) -> LeaseState | None:
    """Return the newest lease of ``directory``, or None if it has none. Raises OSError."""
    missing = 0
    while (generation := _newest_generation(directory)) > missing:
        try:
            with open(_lease_file_path(directory, generation), "rb") as file:
                heartbeat, _, rest = file.read().partition(b"\n")
                inode = os.fstat(file.fileno()).st_ino
            owner = msgspec.json.decode(rest, type=_StoredOwner)
        except msgspec.DecodeError:  # still being written, or lost in a power failure
            return LeaseState(generation, _PENDING, LeaseOwner(), False)
        except OSError as error:
            if not _is_deleted(error):
                raise
            missing = generation  # a successor has replaced it
        else:
            return LeaseState(generation, heartbeat.strip(), owner, owner.inode != inode, owner.locked, owner.directory)
    return None


class DirectoryLease:
    """Exclusive use of one directory.

    1. At most one process has a valid lease: `acquire` returns only after every earlier holder has released its lease,
       has exited, or has seen its lease expire.
    2. A lease is valid for `LEASE_SECONDS` from the start of its last renewal that reached the storage.
    3. A renewal fails once a successor has deleted the file. A lost or released lease never becomes valid again.
    4. A lease file has a heartbeat counter only if no earlier lease can be valid. Until then it is pending.
    5. No lock of a holder whose lease was revoked keeps its successor from opening the log.

    The holder must call `ensure_valid` before it acts, on any file system.
    """

    def __init__(
        self,
        directory: str | Path,
        owner: LeaseOwner,
        process_state: Callable[[str], ProcessState],
        *,
        shared: bool,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        """``shared`` means that the directory is not on a local disk of this host."""
        self.on_shared_file_system = shared
        self.expires_at = float("-inf")  # by ``clock``; `ensure_valid` has nothing to do before this time
        self._directory, self._owner, self._process_state = Path(directory), owner, process_state
        self._clock, self._sleep = clock, sleep
        self._generation = self._heartbeat_count = 0
        self._owner_record = b""  # the content after the heartbeat in this holder's file
        self._kernel_lock: DirectoryLock | None = None
        self._loss: StorageError | None = None
        self._released = threading.Event()
        self._write_lock = threading.Lock()

    def acquire(self, *, keep_copied: bool = False) -> None:
        """Take the lease. Raises DirectoryInUse if its holder is alive, and DiskFailed.

        With ``keep_copied``, a copied directory still counts as a copy afterwards (`LeaseState.was_file_copied`).
        """
        try:
            with translate_disk_errors(self._directory, "taking its lease"):
                previous, may_be_valid = self._wait_until_abandoned()
                is_copy = keep_copied and previous is not None and previous.was_file_copied
                self._create(previous.generation + 1 if previous else 1, _PENDING if may_be_valid else b"0", is_copy)
                self._revoke_earlier_leases()
                if may_be_valid:
                    sync_directory(self._directory)  # or a crash of the file server could undo the revocation
                    self._sleep(LEASE_SECONDS * MAX_CLOCK_RATE_RATIO)
                    self._break_log_lock()
            self.renew()
        except BaseException:
            self._unlock()
            raise

    def refuse_if_held(self) -> None:
        """Raise DirectoryInUse if the lease's holder is alive. Nothing is written. Raises OSError."""
        try:
            self._wait_until_abandoned()
        finally:
            self._unlock()

    def _wait_until_abandoned(self) -> tuple[LeaseState | None, bool]:
        """Return the newest lease, and whether it may still be valid. Raises DirectoryInUse if its holder is alive."""
        first, end = None, 0.0
        while True:
            self._try_to_lock()  # before reading, because the lock vouches only for leases that are older
            lease = read_lease(self._directory)
            if lease is None or self._has_no_possible_holder(lease):
                return lease, False
            if first is None:
                first, end = lease, self._clock() + REVOKE_AFTER_SECONDS
            is_holder_running = self._process_state(lease.owner.process) is ProcessState.RUNNING
            if lease != first or (is_holder_running and not lease.was_file_copied):
                raise self._in_use_error()
            if self._clock() >= end:
                break
            self._sleep(POLL_SECONDS)
        if lease.has_kernel_lock and not self.on_shared_file_system and self._kernel_lock is None:
            raise self._in_use_error()  # it is paused, in another container
        return lease, True

    def _has_no_possible_holder(self, lease: LeaseState) -> bool:
        """Return whether neither the holder of ``lease`` nor any earlier holder can still use the directory."""
        if lease.heartbeat == _PENDING:
            return False
        if lease.is_released or self._process_state(lease.owner.process) is ProcessState.EXITED:
            return True
        # One kernel at a time mounts a local disk, so two processes that both see one cannot both have its lock.
        return lease.has_kernel_lock and self._kernel_lock is not None

    def _try_to_lock(self) -> None:
        if not self.on_shared_file_system and self._kernel_lock is None:
            with contextlib.suppress(DirectoryInUse):
                lock = DirectoryLock(self._directory)
                self._kernel_lock = lock if lock.is_held else None

    def _unlock(self) -> None:
        lock, self._kernel_lock = self._kernel_lock, None
        if lock is not None:
            lock.release()

    def _create(self, generation: int, heartbeat: bytes, is_copy: bool) -> None:
        try:
            with open(_lease_file_path(self._directory, generation), "xb", opener=private_opener) as file:
                stored = _StoredOwner(
                    **msgspec.structs.asdict(self._owner),
                    inode=0 if is_copy else os.fstat(file.fileno()).st_ino,
                    locked=self._kernel_lock is not None,
                    directory=os.fsencode(self._directory.resolve()).decode(errors="replace"),
                )
                self._owner_record = b"\n%s\n" % msgspec.json.encode(stored)
                file.write(heartbeat.ljust(_HEARTBEAT_FIELD_BYTES) + self._owner_record)
                file.flush()
                os.fsync(file.fileno())  # after a reboot, a lease without its owner would have to be waited out
        except FileExistsError:
            raise self._in_use_error() from None
        self._generation = generation

    def _revoke_earlier_leases(self) -> None:
        generations = _lease_file_numbers(self._directory)
        if max(generations, default=0) > self._generation:  # others came and went since the directory was read
            _remove(_lease_file_path(self._directory, self._generation))
            raise self._in_use_error()
        for generation in generations:
            if generation < self._generation:
                _remove(_lease_file_path(self._directory, generation))

    def _break_log_lock(self) -> None:
        """Make RocksDB lock a new file. An NFSv3 server keeps a crashed host's locks until that host reboots."""
        _remove(self._directory / _ROCKSDB_LOCK_FILE)

    def renew(self) -> None:
        """Extend the lease. Raises DirectoryInUse if it was revoked, LostDisk if it is gone, and DiskFailed."""
        with self._write_lock, translate_disk_errors(self._directory, "renewing its lease"):
            if self._loss is not None:
                raise self._loss
            if self._released.is_set():
                return
            begun = self._clock()
            self._heartbeat_count += 1
            if not (self._write(b"%d" % self._heartbeat_count) and self._is_newest()):
                self.expires_at = float("-inf")
                self._loss = self._lease_lost_error()
                raise self._loss
            self.expires_at = begun + LEASE_SECONDS

    def ensure_valid(self) -> None:
        """Return only if no other process can have taken the directory over. Raises as `renew`, or StorageError.

        This blocks for as long as the file system does, if the lease has expired.
        """
        while self._clock() >= self.expires_at:
            if self._released.is_set():
                raise StorageError(f"the lease on {self._directory} was released, because its node has stopped")
            self.renew()

    def keep_alive(self, on_lost: Callable[[StorageError], None]) -> None:
        """Renew the lease in a background thread until it is released or lost."""

        def run() -> None:
            seconds = HEARTBEAT_SECONDS
            while not self._released.wait(seconds):
                try:
                    self.renew()
                except (DirectoryInUse, LostDisk) as error:
                    on_lost(error)
                    return
                except StorageError:  # `ensure_valid` raises the error if it persists
                    pass
                seconds = seconds_to_next_tick(HEARTBEAT_SECONDS)

        threading.Thread(target=run, name="rayraft-lease", daemon=True).start()

    def release(self) -> None:
        """Let a successor start immediately. The caller must have closed the log."""
        with self._write_lock, contextlib.suppress(OSError):
            if not self._released.is_set():
                self._released.set()
                self.expires_at = float("-inf")
                self._unlock()
                self._write(_RELEASED)

    def check(self) -> None:
        """Raise AssertionError unless the invariants hold."""
        if self._clock() < self.expires_at:
            assert self._loss is None, "3: a lost lease is invalid"
            assert not self._released.is_set(), "3: a released lease is invalid"
            newest = read_lease(self._directory)
            assert newest is not None, "3: only a successor deletes a lease"
            assert newest.generation == self._generation or newest.heartbeat == _PENDING, "1, 4: one valid lease"
        assert self.expires_at <= self._clock() + LEASE_SECONDS, "2: a lease expires"

    def _write(self, heartbeat: bytes) -> bool:
        """Overwrite the heartbeat, and return whether this holder's file still exists."""
        try:
            # Opened each time, because NFS revalidates a file on open.
            with open(_lease_file_path(self._directory, self._generation), "r+b", buffering=0) as file:
                if file.read()[_HEARTBEAT_FIELD_BYTES:] != self._owner_record:
                    return False  # the directory was emptied, and has a new holder
                file.seek(0)
                file.write(heartbeat.ljust(_HEARTBEAT_FIELD_BYTES))
                # Under an NFSv4 write delegation, neither open nor close waits for the server. A local disk needs no
                # sync, because a file server answers its clients from the same cache.
                if self.on_shared_file_system:
                    os.fsync(file.fileno())
        except OSError as error:
            if _is_deleted(error):
                return False
            raise
        return True

    def _is_newest(self) -> bool:
        """A cached directory entry still leads to a deleted file if that has another hard link, so list the names."""
        return _newest_generation(self._directory) == self._generation

    def _lease_lost_error(self) -> StorageError:
        with contextlib.suppress(OSError):
            if _newest_generation(self._directory) > self._generation:
                return self._in_use_error()
        return LostDisk(
            f"the data directory {self._directory} was deleted or replaced while its node was running (its lease is "
            "gone). The node is stopping, because any write it acknowledged now would be lost. Replace the node"
        )

    def _in_use_error(self) -> DirectoryInUse:
        lease = read_lease(self._directory)
        owner = lease.owner if lease is not None else LeaseOwner()
        host = f" on host {owner.host}" if owner.host else ""
        cluster = f", in the Ray cluster at {owner.ray_address}" if owner.ray_address else ""
        return DirectoryInUse(
            f"{self._directory} is in use by another process{host}{cluster}. Stop the group there with `rayraft "
            "shutdown`, or give each group its own data_dir"
        )


def _is_deleted(error: OSError) -> bool:
    return error.errno in (errno.ENOENT, errno.ESTALE)  # NFS reports the latter if another host deleted the file


def _remove(path: Path) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)


def _newest_generation(directory: Path) -> int:
    return max(_lease_file_numbers(directory), default=0)


def _lease_file_numbers(directory: Path) -> list[int]:
    return [int(match[1]) for name in os.listdir(directory) if (match := _FILE_PATTERN.fullmatch(name))]


def _lease_file_path(directory: Path, generation: int) -> Path:
    return directory / f"lease-{generation}"
