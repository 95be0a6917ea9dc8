"""Names of processes."""

import os
import subprocess
import sys
from pathlib import Path

import rayraft
from rayraft.client.process.identity import host_of, process_state
from rayraft.util.process_state import ProcessState

NAME = "import rayraft.client.process.identity as i; print(i.this_process(), flush=True); input()"


def test_process_state_is_exited_for_a_killed_process_even_before_it_is_reaped() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", NAME], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as child:
        assert child.stdout is not None
        name = child.stdout.readline().strip()
        assert process_state(name) is ProcessState.RUNNING
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)  # it stays in the list until somebody asks for it
        assert process_state(name) is ProcessState.EXITED
    assert process_state(name) is ProcessState.EXITED


def test_process_state_is_running_if_only_the_main_thread_has_exited() -> None:
    """The system lists such a process as a zombie."""
    rest = "import ctypes, sys, threading; threading.Thread(target=sys.stdin.read).start(); "
    code = rest + "import rayraft.client.process.identity as i; print(i.this_process(), flush=True); "
    with subprocess.Popen(
        [sys.executable, "-c", code + "ctypes.CDLL(None).pthread_exit(None)"],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    ) as child:  # fmt: skip
        assert child.stdout is not None
        name = child.stdout.readline().strip()
        while ") Z " not in Path(f"/proc/{child.pid}/stat").read_text():
            assert child.poll() is None
        assert process_state(name) is ProcessState.RUNNING
        child.kill()


def test_process_state_is_exited_if_the_pid_was_reused() -> None:
    me = rayraft.this_process()
    assert process_state(me) is ProcessState.RUNNING
    host, number, mark = me.split("/")
    assert host_of(me) == host
    assert process_state(f"{host}/{number}/{mark}0") is ProcessState.EXITED


def test_process_state_is_unknown_for_a_process_on_another_machine() -> None:
    host, number, mark = rayraft.this_process().split("/")
    assert process_state(f"{host}/{number}/{'0' * len(mark)}") is ProcessState.UNKNOWN
    assert process_state("ann") is ProcessState.UNKNOWN
