"""Parsing /proc/PID/stat."""

import os
import subprocess
import sys

import pytest

from rayraft.client.process.identity import process_state
from rayraft.util.process_state import ProcessState
from rayraft.util.procfs import read_stat

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


@pytest.mark.parametrize("title", [b"a) Z 1 (b", "обработчик".encode()[:15]], ids=["parentheses", "cut character"])
def test_proc_stat_is_parsed_despite_parentheses_or_bad_utf8_in_the_name(title: bytes) -> None:
    """The kernel truncates a title to 15 bytes, even in the middle of a character."""
    program = (
        f"open('/proc/self/comm', 'wb', buffering=0).write({title!r}); import rayraft.client.process.identity as i; "
    )
    program += "print(i.this_process(), flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        assert process_state(child.stdout.readline().decode().strip()) is ProcessState.RUNNING
        stat, own = read_stat(child.pid), read_stat(os.getpid())
        child.kill()
    assert (stat.parent, stat.threads) == (os.getpid(), 1)
    assert stat.start_ticks >= own.start_ticks > 0
    assert own.cpu_ticks > 0
    with pytest.raises(FileNotFoundError):
        read_stat(child.pid)
