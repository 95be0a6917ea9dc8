"""Helpers of the storage tests: a store on disk, entries for it, and ways to crash or damage it."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

from rocksdict import Options, Rdict

from rayraft.raft.types import Configuration, Entry, EntryKind
from rayraft.storage.log import rocks_store
from rayraft.storage.log.rocks_store import RocksLogStore

THREE = Configuration(voters=(1, 2, 3))
ALL = 1 << 40  # bytes: no limit


def entry(index: int, term: int = 1, data: bytes | None = None) -> Entry:
    return Entry(index, term, EntryKind.COMMAND, f"command {index}".encode() * 20 if data is None else data)


def run(low: int, high: int, term: int = 1) -> list[Entry]:
    """Return the entries of ``[low, high)``."""
    return [entry(index, term) for index in range(low, high)]


@contextlib.contextmanager
def opened(path: Path, **settings: object) -> Iterator[RocksLogStore]:
    store = RocksLogStore(path, THREE, **settings)  # type: ignore[arg-type]
    try:
        yield store
    finally:
        store.close()


@contextlib.contextmanager
def raw(path: Path) -> Iterator[Rdict]:
    """Open the database of a closed store, to change its contents."""
    db = Rdict(str(path / "rocksdb"), Options(raw_mode=True))
    try:
        yield db
    finally:
        db.close()


def start(body: str, *arguments: object) -> subprocess.Popen[str]:
    """Run Python source in a new process. It finds ``store``, opened at its first argument."""
    head = (
        "import importlib.util as u, os, sys\n"
        "sys.modules['rayraft'] = u.module_from_spec(u.find_spec('rayraft'))\n"  # spares the import of Ray
        "from tests.storage.support import *\n"
        "from rayraft.raft.types import HardState, SnapshotMeta\n"
        f"rocks_store.MIN_FILED_BYTES = {rocks_store.MIN_FILED_BYTES}\n"
        "path = Path(sys.argv[1])\n"
        "store = RocksLogStore(path, THREE)\n"
    )
    root = Path(__file__).parents[2]
    return subprocess.Popen(
        [sys.executable, "-c", head + body, *map(str, arguments)],
        cwd=root,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def killed(path: Path, body: str) -> str:
    """Run ``body`` on the store in a new process, kill the process so that nothing is closed, and return its output."""
    process = start(body + "\nsys.stdout.flush(); os.kill(os.getpid(), 9)\n", path)
    output, _ = process.communicate()
    assert process.returncode == -signal.SIGKILL
    return output


def wal(path: Path) -> Path:
    """Return the newest file of the write-ahead log."""
    return max((path / "rocksdb").glob("*.log"))


def entry_files(path: Path) -> list[Path]:
    """Return the files that hold the data of large entries, oldest first."""
    return sorted(path.glob("*.entries"), key=lambda file: int(file.stem.partition("-")[2]))


def flip(path: Path, offset: int) -> None:
    """Change one bit."""
    with open(path, "r+b") as file:
        file.seek(offset)
        byte = file.read(1)
        file.seek(offset)
        file.write(bytes([byte[0] ^ 1]))


def cut(path: Path, count: int) -> None:
    """Drop the last ``count`` bytes."""
    os.truncate(path, path.stat().st_size - count)


def finish_discarding() -> None:
    """Wait for the threads that remove old snapshots."""
    join_threads("rayraft-discard")


def join_threads(name: str) -> None:
    for thread in threading.enumerate():
        if thread.name == name:
            thread.join(10)


def open_files() -> set[tuple[int, str]]:
    """Return this process's file descriptors and their files.

    Only look for new ones: other threads may close theirs.
    """
    found = set()
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):  # closed since, like the descriptor that listed them
            found.add((int(name), os.readlink(f"/proc/self/fd/{name}")))
    return found
