"""A process whose sync has failed is let go of, whatever strace does."""

import os
from pathlib import Path

import pytest

from rayraft.lab.chaos.sync_errors import fail_next_sync
from tests.support import until

pytestmark = pytest.mark.long

STUBBORN = """#!/bin/sh
trap '' TERM
echo $$ > {pid}
while read -r _; do echo 'strace: Process attached' >&2; done < {threads}
echo 'fdatasync(3) = -1 EIO (INJECTED)' >&2
exec sleep 600
"""
# GNU timeout 9.1 behaves like this until it has been scheduled again after its fork.
TIMEOUT_THAT_FORWARDS_NO_SIGNAL = """#!/bin/sh
shift 2
"$@" &
wait
"""


@pytest.mark.parametrize("forwards_signals", [True, False])
def test_strace_that_ignores_sigterm_is_killed_after_injecting_a_sync_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, forwards_signals: bool
) -> None:
    """So it is if the process ends in the same moment: strace waits for it then, and keeps it from ending."""
    threads, pid = tmp_path / "threads", tmp_path / "pid"
    threads.write_text("\n" * len(os.listdir("/proc/self/task")))
    strace = tmp_path / "strace"
    strace.write_text(STUBBORN.format(pid=pid, threads=threads))
    strace.chmod(0o755)
    if not forwards_signals:
        timeout = tmp_path / "timeout"
        timeout.write_text(TIMEOUT_THAT_FORWARDS_NO_SIGNAL)
        timeout.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    assert fail_next_sync(os.getpid()).wait(60.0)
    until(lambda: not Path(f"/proc/{pid.read_text().strip()}").exists(), what="the end of strace")
