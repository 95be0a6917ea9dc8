"""A connection that ends with the thread that keeps it, whoever else has the files of its process."""

import os
import select
import signal
import socket
import subprocess
import sys

import pytest

from rayraft.links.deadman import DeadManSwitch

PROGRAM = """
import os, socket, sys, time
from rayraft.links.deadman import DeadManSwitch
address = "127.0.0.1", int(sys.argv[1])
usual, switch = socket.create_connection(address), DeadManSwitch()
for _ in range(4):
    switch.adopt(2, socket.create_connection(address))
if copy := os.fork():  # it has all files that the threads share
    usual.send(b"%d\\n" % copy)
time.sleep(600)
"""


def has_ended(sock: socket.socket, seconds: float) -> bool:
    return bool(select.select([sock], [], [], seconds)[0]) and sock.recv(1) == b""


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have no files of single threads")
def test_connections_close_on_process_death_even_if_a_forked_child_survives() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        child = subprocess.Popen([sys.executable, "-c", PROGRAM, str(listener.getsockname()[1])])
        usual, *kept = [listener.accept()[0] for _ in range(5)]
        copy = int(usual.makefile().readline())
        try:
            assert all(has_ended(sock, 60) for sock in kept[:2]), "later ones have taken their place"
            assert not any(has_ended(sock, 0) for sock in kept[2:])
            child.kill()
            assert all(has_ended(sock, 60) for sock in kept[2:])
            assert not has_ended(usual, 0)
        finally:
            os.kill(copy, signal.SIGKILL)
        assert has_ended(usual, 60)
        child.wait()


def test_closing_the_dead_man_switch_closes_its_connections() -> None:
    switch, (ours, theirs) = DeadManSwitch(), socket.socketpair()
    switch.adopt(2, theirs)
    assert not has_ended(ours, 0)
    switch.close()
    assert has_ended(ours, 60)
