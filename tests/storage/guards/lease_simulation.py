"""A seeded simulation of hosts that compete for one directory's lease. It runs the real `DirectoryLease`.

Each process is a thread, and only one runs at a time. At every file call, a process may
pause, crash or hang, before or after the call takes effect. The file server sees the directory as a local disk, and
the other hosts see it through NFS, with cached names, write delegations and locks that outlive a crashed host.
"""

import contextlib
import errno
import heapq
import itertools
import os
import random
import threading
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from rayraft.errors import DirectoryInUse, StorageError
from rayraft.storage.guards import directory_lease as lease_module
from rayraft.storage.guards.directory_lease import DirectoryLease, LeaseOwner
from rayraft.util.process_state import ProcessState

RUN_SECONDS = 120.0
LOG_LOCK = "LOCK"


class Crash(BaseException):
    """Ends a process without running any more of its file calls."""


@dataclass(eq=False)
class Inode:
    number: int
    data: bytes = b""
    locked_by: Process | None = None


@dataclass(eq=False)
class Host:
    name: str
    is_file_server: bool
    clock_rate: float
    boots: int = 0
    cut_off_until: float = 0.0
    names: dict[str, Inode] = field(default_factory=dict)  # cached directory entries


@dataclass(eq=False)
class Process:
    name: str
    host: Host
    boot: int
    container: int
    turn: threading.Semaphore = field(default_factory=lambda: threading.Semaphore(0))
    has_exited: bool = False

    @property
    def is_alive(self) -> bool:
        return not self.has_exited and self.boot == self.host.boots


class File:
    """An open file. Under a delegation, only `sync` contacts the server."""

    def __init__(self, world: World, inode: Inode, *, is_delegated: bool) -> None:
        self._world, self._inode, self._is_delegated = world, inode, is_delegated
        self._dirty = b""
        self.st_ino = inode.number

    def __enter__(self) -> File:
        return self

    def __exit__(self, *_: object) -> None:
        if self._dirty and not self._is_delegated:
            self.sync()

    def fileno(self) -> File:
        return self

    def seek(self, offset: int) -> None:
        assert offset == 0

    def flush(self) -> None:
        pass

    def read(self) -> bytes:
        with self._world.file_call(is_cached=self._is_delegated):
            return self._inode.data

    def write(self, data: bytes) -> None:
        self._dirty = data

    def sync(self) -> None:
        with self._world.file_call():
            self._world.check_handle(self._inode)
            self._inode.data, self._dirty = self._dirty + self._inode.data[len(self._dirty) :], b""


class World:
    """Checks that only the newest holder acts (invariants 1 to 4), and that it can lock the log (invariant 5)."""

    def __init__(self, seed: int) -> None:
        self._rng = rng = random.Random(seed)
        self._fault_rate = rng.choice([0.003, 0.01, 0.03])
        self._has_delegations, self._has_hard_links = rng.random() < 0.5, rng.random() < 0.3
        self._hosts = [Host(f"host-{number}", number == 0, rng.uniform(1.0, 1.1)) for number in range(3)]
        self._files: dict[str, Inode] = {}
        self._directory = Inode(0)
        self._numbers = itertools.count(1)
        self._processes: dict[str, Process] = {}
        self._queue: list[tuple[float, int, Process]] = []
        self._now = 0.0
        self._current: Process
        self._holder: Process | None = None
        self._violation: BaseException | None = None
        self._finished = threading.Semaphore(0)
        self.counts: Counter[str] = Counter()

    def run(self) -> Counter[str]:
        """Return how often each event occurred. Raises AssertionError."""
        system = SimpleNamespace(
            listdir=self._listdir, unlink=self._unlink, fsync=File.sync, fstat=lambda file: file, fsencode=os.fsencode
        )
        replaced = {"open": self._open, "os": system, "DirectoryLock": self._lock, "sync_directory": lambda _: None}
        with mock.patch.multiple(lease_module, create=True, **replaced):
            for _ in range(14):
                self._spawn(
                    self._rng.uniform(0, RUN_SECONDS - 20), self._rng.choice(self._hosts), self._rng.randrange(2)
                )
            self._run_next()
            self._finished.acquire()
        if self._violation is not None:
            raise self._violation
        return self.counts

    # --- processes ----------------------------------------------------------------------------------------------------

    def _spawn(self, start: float, host: Host, container: int) -> None:
        process = Process(f"process-{len(self._processes)}", host, 0, container)
        self._processes[process.name] = process
        heapq.heappush(self._queue, (start, next(self._numbers), process))

        def main() -> None:
            process.turn.acquire()
            process.boot = process.host.boots
            try:
                self._run_node(process)
            except Crash:
                pass
            except StorageError as error:
                self.counts[type(error).__name__] += 1
            except BaseException as error:
                self._violation = self._violation or error
            process.has_exited = True
            self._run_next()

        threading.Thread(target=main, daemon=True).start()

    def _run_node(self, process: Process) -> None:
        host = process.host
        lease = DirectoryLease(
            "node-1",
            LeaseOwner(host.name, process.name, f"{host.name}/{process.boot}"),
            self._process_state,
            shared=not host.is_file_server,
            clock=lambda: self._now * host.clock_rate,
            sleep=self._sleep,
        )
        lease.acquire()
        lease.ensure_valid()
        if self._holder is not None:
            kinds = ("server" if each.host.is_file_server else "client" for each in (self._holder, process))
            self.counts[" to ".join(kinds)] += 1
        self._holder = process
        log_lock = self._lock_log(process)
        for step in range(self._rng.randrange(10, 120)):
            self._wait(0.5)
            self._inject_fault()
            if step % 4 == 3:
                lease.renew()
            lease.ensure_valid()
            assert self._holder is process, f"1: {process.name} acts after {self._holder.name} took the directory over"
        log_lock.locked_by = None
        lease.release()

    def _lock_log(self, process: Process) -> Inode:
        lock = self._files.setdefault(LOG_LOCK, Inode(next(self._numbers)))
        owner = lock.locked_by
        # A kernel frees the locks of its own processes. Nobody tells the server about a client that has crashed.
        is_stale = owner is not None and not owner.host.is_file_server and owner.boot != owner.host.boots
        assert not is_stale, "5: the log is still locked by a crashed host"
        lock.locked_by = process
        return lock

    def _process_state(self, name: str) -> ProcessState:
        other, own = self._processes.get(name), self._current
        if other is None or (other.host, other.boot, other.container) != (own.host, own.boot, own.container):
            return ProcessState.UNKNOWN
        return ProcessState.EXITED if other.has_exited else ProcessState.RUNNING

    def _run_next(self) -> None:
        if not self._queue:
            self._finished.release()
            return
        self._now, _, self._current = heapq.heappop(self._queue)
        self._current.turn.release()

    def _wait(self, seconds: float) -> None:
        process = self._current
        heapq.heappush(self._queue, (self._now + seconds, next(self._numbers), process))
        self._run_next()
        process.turn.acquire()
        if not process.is_alive or self._now > RUN_SECONDS or self._violation is not None:
            process.has_exited = True
            raise Crash

    def _sleep(self, seconds: float) -> None:
        if seconds > 1 and self._rng.random() < 0.2:  # the wait for an earlier lease to expire
            self._crash_process()
        self._wait(seconds / self._current.host.clock_rate if self._current.is_alive else 0.0)

    def _crash_process(self) -> None:
        """End the current process at its next step, and restart it as Ray does."""
        process = self._current
        process.has_exited = True
        self._spawn(self._now + self._rng.random(), process.host, process.container)

    def _inject_fault(self) -> None:
        if self._rng.random() >= self._fault_rate:
            return
        process, seconds = self._current, self._rng.choice([3, 6, 12, 30]) * self._rng.uniform(0.7, 1.3)
        fault = self._rng.choice(["pause", "pause", "pause", "cut off", "cut off", "process crash", "host crash"])
        self.counts[fault] += 1
        if fault == "cut off" and not process.host.is_file_server:
            process.host.cut_off_until = self._now + seconds
        elif fault == "process crash":
            self._crash_process()
        elif fault == "host crash":
            process.host.boots += 1
            process.host.names.clear()
        self._wait(seconds if fault == "pause" else 0.0)

    # --- the file system ----------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def file_call(self, *, is_cached: bool = False) -> Iterator[None]:
        """Delay the request and then the reply. A host that is cut off hangs, unless its cache answers."""
        self._delay(is_cached)
        yield
        self._delay(is_cached)

    def _delay(self, is_cached: bool) -> None:
        if not self._current.is_alive:
            raise Crash
        self._inject_fault()
        if not is_cached and (seconds := self._current.host.cut_off_until - self._now) > 0:
            self._wait(seconds)

    def check_handle(self, inode: Inode) -> None:
        if not (self._current.host.is_file_server or self._has_hard_links or inode in self._files.values()):
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))

    def _open(self, path: Path, mode: str, **_: object) -> File:
        host = self._current.host
        if mode == "xb" and self._rng.random() < 0.5:  # a holder may wake between the last look and the revocation
            self._wait(self._rng.uniform(0, 10))
        cached = host.names.get(path.name) if mode == "r+b" and not host.is_file_server else None
        is_delegated = cached is not None and self._has_delegations
        with self.file_call(is_cached=is_delegated):
            if mode == "xb":
                if path.name in self._files:
                    raise FileExistsError(errno.EEXIST, path.name)
                self._files[path.name] = host.names[path.name] = Inode(next(self._numbers))
            if (inode := cached or self._files.get(path.name)) is None:
                raise FileNotFoundError(errno.ENOENT, path.name)
            if not is_delegated:
                self.check_handle(inode)
        return File(self, inode, is_delegated=is_delegated)

    def _listdir(self, _: Path) -> list[str]:
        host = self._current.host
        if self._has_delegations and host.cut_off_until > self._now:  # a directory delegation
            return list(host.names)
        with self.file_call():
            return list(self._files)

    def _unlink(self, path: Path) -> None:
        with self.file_call():
            if self._files.pop(path.name, None) is None:
                raise FileNotFoundError(errno.ENOENT, path.name)

    def _lock(self, _: Path) -> SimpleNamespace:
        """Like `DirectoryLock`, for the file server."""
        directory, process = self._directory, self._current
        if directory.locked_by is not None and directory.locked_by.is_alive:
            raise DirectoryInUse("locked")
        directory.locked_by = process

        def release() -> None:
            if directory.locked_by is process:
                directory.locked_by = None

        return SimpleNamespace(is_held=True, release=release)
