"""A process that cleans up after its parent, however the parent ends.

The parent sends each chore before it creates the thing to remove, where it can. This file also runs as a script, so it
imports only the standard library.
"""

import contextlib
import glob
import json
import os
import select
import shutil
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final

POLL_INTERVAL_SECONDS: Final = 0.5
# A dead parent's Ray workers take a moment to exit, and can create a directory again until then.
ORPHAN_GRACE_SECONDS: Final = 8.0
COMMAND_TIMEOUT_SECONDS: Final = 600.0


class Janitor:
    """Does its chores at `close`, at the end of a ``with`` block, or when this process dies.

    It has its own session, so signals from the terminal and to this process group do not reach it.
    """

    def __init__(self) -> None:
        command, null = [sys.executable, "-I", "-S", __file__, str(os.getpid())], subprocess.DEVNULL
        self._process = subprocess.Popen(
            command, bufsize=0, stdin=subprocess.PIPE, stdout=null, stderr=null, start_new_session=True
        )

    def delete(self, pattern: str) -> None:
        """Delete the directory trees that match a glob pattern."""
        self._send("trees", pattern)

    def delete_if_empty(self, patterns: Iterable[str]) -> None:
        """Delete the empty directories that match glob patterns, deepest first."""
        for pattern in patterns:
            self._send("empty", pattern)

    def signal_if_orphaned(self, pid: int, number: int) -> None:
        """Signal a child if this process dies before `close`. Close once the child is reaped: PIDs are reused."""
        self._send("signals", [pid, number])

    def run_if_orphaned(self, command: Sequence[str]) -> None:
        """Run a command if this process dies before `close`."""
        self._send("commands", command)

    def close(self) -> None:
        """Wait for the chores. They continue if the wait is interrupted."""
        assert self._process.stdin is not None
        if not self._process.stdin.closed:
            with self._process.stdin:
                self._send("closed", True)
        self._process.wait()

    def _send(self, kind: str, chore: object) -> None:
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # it was killed, which leaves the parent's own cleanup
            self._process.stdin.write(json.dumps([kind, chore]).encode() + b"\n")

    def __enter__(self) -> Janitor:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def missing_directories(path: Path) -> list[str]:
    """Return glob patterns for the directories that creating ``path`` would create, deepest first."""
    return [glob.escape(str(each)) for each in (path, *path.parents) if not os.path.lexists(each)]


def delete_directories(trees: Iterable[str], empty: Iterable[str] = ()) -> None:
    """Delete the trees, and then the empty directories, that match these glob patterns."""
    for pattern in trees:
        for path in glob.glob(pattern):
            shutil.rmtree(path, ignore_errors=True)
    for path in sorted((path for pattern in empty for path in glob.glob(pattern)), reverse=True):
        with contextlib.suppress(OSError):
            os.rmdir(path)


def _receive_chores(parent: int) -> dict[str, list[Any]]:
    """Return the chores by kind, once the parent has closed the janitor or died."""
    chores, pending = defaultdict[str, list[Any]](list), b""
    while not chores["closed"]:
        is_orphan = os.getppid() != parent  # a forked copy of the parent can keep the pipe open
        if select.select([0], [], [], 0 if is_orphan else POLL_INTERVAL_SECONDS)[0]:
            if not (data := os.read(0, 1 << 16)):
                break
            *lines, pending = (pending + data).split(b"\n")
            for kind, chore in map(json.loads, lines):
                chores[kind].append(chore)
        elif is_orphan:
            break
    return chores


def _main(parent: int) -> None:
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):  # a service manager signals every process
        signal.signal(number, signal.SIG_IGN)
    chores = _receive_chores(parent)
    if not chores["closed"]:
        for pid, number in chores["signals"]:
            with contextlib.suppress(OSError):
                os.kill(pid, number)
        deadline = time.monotonic() + ORPHAN_GRACE_SECONDS
        while (chores["trees"] or chores["commands"]) and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_SECONDS)
            delete_directories(chores["trees"], chores["empty"])
        for command in chores["commands"]:
            with contextlib.suppress(OSError, subprocess.TimeoutExpired):
                subprocess.run(command, stdin=subprocess.DEVNULL, timeout=COMMAND_TIMEOUT_SECONDS)
    delete_directories(chores["trees"], chores["empty"])


if __name__ == "__main__":
    _main(int(sys.argv[1]))
