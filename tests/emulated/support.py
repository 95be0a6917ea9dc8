"""Checks for tests on emulated machines."""

import sys

import pytest

from rayraft.lab.chaos.final_check import FinalCheck
from rayraft.lab.chaos.group import Group
from rayraft.lab.chaos.records import NodeObservation
from rayraft.lab.chaos.station import ClientPlan
from rayraft.lab.chaos.testbed.machines import HEAD, Machines, why_not

CLIENTS = ClientPlan(timeout_s=4.0, pause_s=0.03)


def need_machines() -> None:
    """Skip the test where no machines can be made."""
    if reason := why_not():
        pytest.skip(f"machines cannot be made here: {reason}")


def leader_on_a_worker(group: Group) -> NodeObservation:
    """Return the leader, after moving the leadership away from the machine of Ray's head."""
    leader = group.wait_for_leader()
    return group.transfer_to(2) if leader.machine == HEAD else leader


def commands_of(group: Group, machine: int) -> int:
    group.poll()
    return sum(client.startswith(f"m{machine}-") for _, client in group.books.acknowledged)


def wait_for_commands(group: Group, count: int) -> None:
    """Wait until ``count`` more commands are acknowledged."""
    group.poll()
    goal = len(group.books.acknowledged) + count
    group.wait_until(lambda: len(group.books.acknowledged) >= goal, f"fewer than {count} commands were acknowledged")


def assert_nothing_lost(group: Group) -> None:
    """Stop the clients. Assert that one order explains all answers, and that all replicas have each command once."""
    group.stop_stations()
    findings = FinalCheck(group, False, print).run()
    verdict, (digests,) = findings.verdict, findings.digests.values()
    assert not findings.unfinished
    assert verdict.good, f"{verdict.history.explain()}\nlost: {verdict.lost[:5]}\ntwice: {verdict.repeated[:5]}"
    assert verdict.commands > 0
    assert len(digests) == len(group.homes)
    assert len(set(digests.values())) == 1, digests


SEND = """
import socket, sys
sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
for _ in range(3):
    sender.sendto(b"hello", (sys.argv[1], 7000))
"""
HEAR = """
import socket, sys
hearer = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
hearer.bind((sys.argv[1], 7000))
hearer.settimeout(float(sys.argv[2]))
print("ready", flush=True)
try:
    print(hearer.recv(100).decode())
except TimeoutError:
    print("nothing")
"""


def hears(machines: Machines, source: int, target: int, wait_s: float) -> bool:
    """Return whether a packet from ``source`` reaches ``target``."""
    address = machines.machines[target].address
    hearer = machines.popen(target, [sys.executable, "-S", "-c", HEAR, address, str(wait_s)], stdout=-1)
    assert hearer.stdout is not None
    assert hearer.stdout.readline() == b"ready\n"
    machines.run(source, [sys.executable, "-S", "-c", SEND, address])
    heard, _ = hearer.communicate()
    return heard == b"hello\n"
