"""A lease on a node's directory, for file systems whose locks are not visible to other hosts.

The holder creates ``lease-N`` exclusively and increments a heartbeat counter in it. A successor watches that counter,
creates ``lease-N+1``, deletes ``lease-N`` and waits until the old lease has expired. This needs an atomic ``O_EXCL``
and close-to-open consistency, but neither locks nor synchronized clocks.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec

from rayraft.errors import DirectoryInUse, LostDisk, StorageError
from rayraft.storage.files import private_opener
from rayraft.storage.space import translate_disk_errors

HEARTBEAT_SECONDS = 2.0
REVOKE_AFTER_SECONDS = 5.0  # time without a heartbeat before a lease is revoked
LEASE_SECONDS = 5.0  # measured from the start of a renewal
MAX_CLOCK_RATE_RATIO = 1.1  # a successor's clock may run this much faster than the holder's
POLL_SECONDS = 0.25
_FILE_PATTERN = re.compile(r"lease-(\d+)")
_PENDING, _RELEASED = b"pending", b"released"  # written in place of the counter
_HEARTBEAT_FIELD_BYTES = 16  # width of the first line, which is overwritten in place


class LeaseOwner(msgspec.Struct, frozen=True):
    """The process that holds a lease."""

    host: str = ""
    process: str = ""  # see `rayraft.this_process`
    boot: str = ""  # the kernel's boot id
    ray_address: str = ""


class _StoredOwner(LeaseOwner, frozen=True):
    inode: int = 0  # the lease file's inode when it was created


class LeaseState(NamedTuple):
    """The newest lease of a directory."""

    generation: int
    heartbeat: bytes
    owner: LeaseOwner
    was_file_copied: bool  # the file was copied since it was created


def read_lease(directory: Path) -> LeaseState | None:
    """Return the newest lease of ``directory``, or None if it has none. Raises OSError."""
    for generation in sorted(_lease_file_numbers(directory), reverse=True):
        with contextlib.suppress(FileNotFoundError), open(_lease_file_path(directory, generation), "rb") as file:
            heartbeat, _, rest = file.read().partition(b"\n")
            try:
                owner = msgspec.json.decode(rest, type=_StoredOwner)
            except msgspec.DecodeError:  # still being written, or lost in a power failure
                return LeaseState(generation, _PENDING, LeaseOwner(), False)
            return LeaseState(generation, heartbeat.strip(), owner, owner.inode != os.fstat(file.fileno()).st_ino)
    return None


class DirectoryLease:
    """Exclusive use of one directory.

    1. At most one process has a valid lease: `acquire` returns only after every earlier lease has expired.
    2. A lease is valid for `LEASE_SECONDS` from the start of its last successful renewal.
    3. A renewal fails once a successor has deleted the file, and a deleted file is never created again by its holder.

    On a local file system RocksDB's lock is authoritative, so `acquire` does not wait for expiry there.
    """

    def __init__(
        self,
        directory: str | Path,
        owner: LeaseOwner,
        has_ended: Callable[[str], bool | None],
        *,
        shared: bool,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        """``has_ended`` returns None for processes of other hosts. ``shared``: other hosts may mount the directory."""
        self.on_shared_file_system = shared
        self._directory, self._owner, self._has_process_exited = Path(directory), owner, has_ended
        self._clock, self._sleep = clock, sleep
        self._generation = self._heartbeat_count = 0
        self._owner_record = b""  # the content after the heartbeat in this holder's file
        self._expires_at = float("-inf")
        self._released = threading.Event()
        self._write_lock = threading.Lock()

    def acquire(self) -> None:
        """Take the lease. Raises DirectoryInUse if its holder is alive, and DiskFailed."""
        with translate_disk_errors(self._directory, "taking its lease"):
            previous, may_be_valid = self.wait_until_abandoned()
            self._create(previous.generation + 1 if previous is not None else 1)
            for generation in _lease_file_numbers(self._directory):
                if generation > self._generation:
                    _lease_file_path(self._directory, self._generation).unlink(missing_ok=True)
                    raise self._in_use_error()
            for generation in _lease_file_numbers(self._directory):
                if generation < self._generation:
                    _lease_file_path(self._directory, generation).unlink(missing_ok=True)
        if may_be_valid and self.on_shared_file_system:
            self._sleep(LEASE_SECONDS * MAX_CLOCK_RATE_RATIO)
        self.renew()

    def wait_until_abandoned(self) -> tuple[LeaseState | None, bool]:
        """Return the newest lease, and whether it may still be valid. Raises DirectoryInUse if its holder is alive."""
        previous = read_lease(self._directory)
        if previous is None or self._has_no_possible_writer(previous):
            return previous, False
        self._watch_heartbeat(previous)
        return previous, True

    def _has_no_possible_writer(self, lease: LeaseState) -> bool:
        """Return whether neither the holder of ``lease`` nor any earlier holder can still write to the directory."""
        if lease.heartbeat == _PENDING:  # its holder may not have waited for the previous lease to expire
            return not self.on_shared_file_system and not lease.owner.process
        if lease.heartbeat == _RELEASED or self._has_process_exited(lease.owner.process):
            return True
        return not self.on_shared_file_system and (lease.was_file_copied or lease.owner.boot != self._owner.boot)

    def _watch_heartbeat(self, lease: LeaseState) -> None:
        """Raise DirectoryInUse if the holder of ``lease`` is running or sends a heartbeat."""
        if self._has_process_exited(lease.owner.process) is False and not lease.was_file_copied:
            raise self._in_use_error()
        end = self._clock() + REVOKE_AFTER_SECONDS
        while self._clock() < end:
            self._sleep(POLL_SECONDS)
            now = read_lease(self._directory)
            if now == lease._replace(heartbeat=_RELEASED):
                return
            if now != lease:
                raise self._in_use_error()

    def _create(self, generation: int) -> None:
        try:
            with open(_lease_file_path(self._directory, generation), "xb", opener=private_opener) as file:
                stored = _StoredOwner(**msgspec.structs.asdict(self._owner), inode=os.fstat(file.fileno()).st_ino)
                self._owner_record = b"\n%s\n" % msgspec.json.encode(stored)
                file.write(_PENDING.ljust(_HEARTBEAT_FIELD_BYTES) + self._owner_record)
        except FileExistsError:
            raise self._in_use_error() from None
        self._generation = generation

    def renew(self) -> None:
        """Extend the lease. Raises DirectoryInUse if it was revoked, LostDisk if it is gone, and DiskFailed."""
        with self._write_lock, translate_disk_errors(self._directory, "renewing its lease"):
            if self._released.is_set():
                return
            begun = self._clock()
            self._heartbeat_count += 1
            try:
                self._write(b"%d" % self._heartbeat_count)
            except FileNotFoundError:
                raise self._lease_lost_error() from None
            self._expires_at = begun + LEASE_SECONDS

    def ensure_valid(self) -> None:
        """Return only if no other process can have taken the directory over. Raises as `renew`."""
        while self._clock() >= self._expires_at and not self._released.is_set():
            self.renew()

    def keep_alive(self, on_lost: Callable[[StorageError], None]) -> None:
        """Renew the lease in a background thread until it is released or lost."""

        def run() -> None:
            while not self._released.wait(HEARTBEAT_SECONDS):
                try:
                    self.renew()
                except (DirectoryInUse, LostDisk) as error:
                    on_lost(error)
                    return
                except StorageError:  # `ensure_valid` raises the error if it persists
                    continue

        threading.Thread(target=run, name="rayraft-lease", daemon=True).start()

    def release(self) -> None:
        """Let a successor start immediately. The caller must have closed the log."""
        with self._write_lock, contextlib.suppress(OSError):
            if not self._released.is_set():
                self._released.set()
                self._write(_RELEASED)

    def check(self) -> None:
        """Raise AssertionError unless the invariants hold."""
        if self._clock() < self._expires_at and not self._released.is_set():
            newest = read_lease(self._directory)
            assert newest is not None, "3: only a successor deletes a lease"
            assert newest.generation == self._generation or newest.heartbeat == _PENDING, "1: one valid lease"
        assert self._expires_at <= self._clock() + LEASE_SECONDS, "2: a lease expires"

    def _write(self, heartbeat: bytes) -> None:
        # Opened each time: NFS revalidates a file on open and flushes it on close.
        with open(_lease_file_path(self._directory, self._generation), "r+b", buffering=0) as file:
            # The directory was emptied, and has a new holder.
            if file.read()[_HEARTBEAT_FIELD_BYTES:] != self._owner_record:
                raise FileNotFoundError(file.name)
            file.seek(0)
            file.write(heartbeat.ljust(_HEARTBEAT_FIELD_BYTES))

    def _lease_lost_error(self) -> StorageError:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            if max(_lease_file_numbers(self._directory), default=0) > self._generation:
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


def _lease_file_numbers(directory: Path) -> list[int]:
    return [int(match[1]) for name in os.listdir(directory) if (match := _FILE_PATTERN.fullmatch(name))]


def _lease_file_path(directory: Path, generation: int) -> Path:
    return directory / f"lease-{generation}"
