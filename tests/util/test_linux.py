"""The kernel's features work, whatever this build of Python offers."""

import errno
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from rayraft.replica.queries import spool
from rayraft.util import linux

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it needs Linux")


def test_pidfd_signals_and_reaps_its_process() -> None:
    with subprocess.Popen(["sleep", "600"]) as process:
        pidfd = linux.pidfd_open(process.pid)
        linux.pidfd_send_signal(pidfd, signal.SIGKILL)
        ended = os.waitid(linux.P_PIDFD, pidfd, os.WEXITED | os.WNOWAIT)
    assert (ended.si_pid, ended.si_status) == (process.pid, signal.SIGKILL)
    assert not os.get_inheritable(pidfd)
    with pytest.raises(ProcessLookupError):
        linux.pidfd_send_signal(pidfd, signal.SIGKILL)
    os.close(pidfd)


def test_call_that_the_system_lacks_raises_os_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(linux, "_libc", None)
    with pytest.raises(OSError, match=os.strerror(errno.ENOSYS)):
        linux.memfd_create("file")


@pytest.mark.parametrize("is_offered", [True, False])
def test_reply_is_spooled_in_memory_if_the_system_offers_it(is_offered: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spool, "has_memory_to_fork", lambda _: True)
    if not is_offered:
        monkeypatch.setattr(linux, "_libc", None)
    reply = spool.Spool()
    assert os.readlink(f"/proc/self/fd/{reply._fd}").startswith("/memfd:rayraft-reply") == is_offered
    assert not os.get_inheritable(reply._fd)
    reply.close()


def test_only_scripts_call_the_c_library_themselves() -> None:
    package = Path(linux.__file__).parents[1]
    callers = {str(file.relative_to(package)) for file in package.rglob("*.py") if "DLL(" in file.read_text()}
    assert callers == {"util/linux.py", "cli/job_guard.py", "bench/sync_delay.py"}
