"""A group on the machines of the test bed, with clients whose histories are checked."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import pytest

from rayraft.lab.chaos.admin import digests
from rayraft.lab.chaos.group import Group
from rayraft.lab.chaos.machines import Machines, RayOptions, why_not
from rayraft.lab.chaos.station import ClientPlan
from rayraft.ray.settings import Settings

CLIENT_SECONDS = 4.0  # how long clients wait for an answer
# The computer may be slow: Ray must go on without its head, and must not declare a slow machine dead.
STEADY = {"RAY_gcs_rpc_server_reconnect_timeout_s": "900", "RAY_health_check_failure_threshold": "100"}
# A machine that restarts gets its node back only after Ray has declared its former life dead.
QUICK = {
    "RAY_gcs_rpc_server_reconnect_timeout_s": "900",
    "RAY_health_check_period_ms": "1000",
    "RAY_health_check_timeout_ms": "3000",
    "RAY_health_check_failure_threshold": "6",
}


def need_machines() -> None:
    """Skip the test where no machines can be made."""
    if reason := why_not():
        pytest.skip(f"machines cannot be made here: {reason}")


@contextmanager
def group_on(
    homes: list[int],
    machines: int,
    *,
    ray: Mapping[str, str] = STEADY,
    durable_head: bool = True,
    disk_bytes: Mapping[int, int] | None = None,
) -> Iterator[Group]:
    """Start nodes on the machines ``homes`` and clients on every machine. Ray's head runs on machine 1."""
    need_machines()
    options = RayOptions(durable_head=durable_head, environment=ray)
    settings = Settings(election_timeout=2.0, snapshot_entries=2_000, snapshot_trailing=200, digest_entries=500)
    with Machines(machines, ray=options, disk_bytes=disk_bytes) as bed:
        group = Group(bed, homes, settings=settings)
        group.start()
        group.start_stations(plan=ClientPlan(timeout_s=CLIENT_SECONDS))
        group.wait_until_whole()
        yield group


def assert_nothing_lost(group: Group) -> None:
    """Assert that one order explains all answers so far, and that each acknowledged command was applied once."""
    verdict = group.verdict()
    assert verdict.good, f"{verdict.history.explain()}\nlost: {verdict.lost[:5]}\ntwice: {verdict.repeated[:5]}"
    assert verdict.commands > 0


def assert_equal_states(group: Group) -> None:
    """Stop the clients, and assert that all replicas have the same state."""
    group.stop_stations()
    found = group.machines.call(1, digests)[0]
    assert len(found) == len(group.homes)
    assert len(set(found.values())) == 1, found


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
