"""Machines are lost and come back with their disks. Their nodes resume, and no acknowledged command is lost."""

import os
import socket
import sys
import time
from pathlib import Path

import pytest

from rayraft.lab.chaos.group import Group
from rayraft.lab.chaos.records import NodeObservation
from rayraft.lab.chaos.testbed import disks
from rayraft.lab.chaos.testbed.machines import HEAD, BedError, Direction, Machines, wait_for
from tests.emulated.support import CLIENTS, assert_nothing_lost, hears, leader_on_a_worker, wait_for_commands

pytest_plugins = ["tests.emulated.shared"]

WRITE = """
import os, sys
os.chdir(sys.argv[1])
for name in ["synced", "lost"]:
    file = os.open(name, os.O_CREAT | os.O_WRONLY)
    os.write(file, b"x")
    if name == "synced":
        os.fsync(file)
        os.fsync(os.open(".", os.O_RDONLY))
"""


@pytest.mark.cluster
@pytest.mark.release
def test_group_survives_a_replaced_machine_and_a_crash_of_the_ray_head(group: Group) -> None:
    """Half of the clients connect through a gateway on the head's machine."""
    with group.one_driver():
        group.start_gateway()
        group.start_stations(CLIENTS)
        group.wait_until_whole()
        wait_for_every_client(group)
        voters = group.voters()
        replace_the_machine_of_the_leader(group)
        leader = group.transfer_to(HEAD)
    crash_the_machine_of_the_head_and_the_leader(group, leader)
    assert group.voters() == voters, "a node was rebuilt"
    assert_nothing_lost(group)


def replace_the_machine_of_the_leader(group: Group) -> None:
    machines, old = group.machines, leader_on_a_worker(group)
    name, address = machines.run(old.machine, ["hostname"]), machines.machines[old.machine].address
    machines.stop_machine(old.machine)
    assert_others_serve(group, old)
    machines.replace_machine(old.machine)
    assert machines.run(old.machine, ["hostname"]) != name
    assert machines.machines[old.machine].address != address
    assert_resumes(group, old)


def crash_the_machine_of_the_head_and_the_leader(group: Group, old: NodeObservation) -> None:
    """The head keeps its state on its disk, so the other nodes go on without a restart."""
    pids = {machine: group.process(machine).id for machine in group.homes if machine != HEAD}
    group.machines.kill_machine(HEAD)
    assert_others_serve(group, old)
    group.machines.start_machine(HEAD)
    assert_resumes(group, old)
    assert {machine: group.process(machine).id for machine in pids} == pids


def assert_others_serve(group: Group, old: NodeObservation) -> None:
    assert group.wait_for_leader([home for home in group.homes if home != old.machine]).term > old.term
    wait_for_commands(group, 30)


def assert_resumes(group: Group, old: NodeObservation) -> None:
    since = time.monotonic()
    back = group.wait_until(
        lambda: next((seen for seen in group.reports_since(since, old) if seen.role), None), "the node does not resume"
    )
    assert back.machine == old.machine
    assert back.last >= old.commit, "it resumes from its disk"
    group.wait_until_whole()
    wait_for_every_client(group)


def wait_for_every_client(group: Group) -> None:
    since = time.monotonic()
    group.wait_until(
        lambda: (
            len({client for at, client in group.books.acknowledged if at > since}) == CLIENTS.clients * len(group.homes)
        ),
        "a client is not served",
    )


@pytest.mark.long
def test_faults_of_emulated_machines_take_effect_and_leave_nothing_behind() -> None:
    """A chaos run would pass if its faults did nothing."""
    if reason := disks.why_not():
        pytest.skip(reason)
    with Machines(2, ray=None, disk_bytes={1: 1 << 20}, loop_disks=[2]) as machines:
        cut_one_way(machines)
        lose_power(machines)
        fill_the_disk(machines)
        inside = [process.id for i in machines.up for process in machines.processes(i)]
    assert inside
    wait_for(lambda: not any(os.path.exists(f"/proc/{pid}/exe") for pid in inside), 20, "processes are left")
    assert not machines.base.exists()
    assert str(machines.base) not in Path("/proc/mounts").read_text()
    wait_for(lambda: all(machines.network not in name for _, name in socket.if_nameindex()), 20, "a device is left")


def cut_one_way(machines: Machines) -> None:
    machines.isolate(1, Direction.FORTH)
    assert not hears(machines, 1, 2, 0.3)
    assert hears(machines, 2, 1, 20)
    machines.heal()
    assert hears(machines, 1, 2, 20)


def lose_power(machines: Machines) -> None:
    directory = str(machines.data / "files")
    machines.run(2, ["mkdir", directory])
    machines.run(2, [sys.executable, "-S", "-c", WRITE, directory])
    machines.lose_power(2)
    assert machines.up == [1]
    machines.start_machine(2)
    assert machines.run(2, ["ls", directory]) == "synced\n"
    assert machines.run(1, ["ls", str(machines.data)]) == "", "each machine has its own disk"


def fill_the_disk(machines: Machines) -> None:
    write = ["dd", "if=/dev/zero", f"of={machines.data}/file", "bs=64k", "count=4"]
    machines.fill(1)
    with pytest.raises(BedError, match="No space left"):
        machines.run(1, write)
    machines.make_room(1)
    machines.run(1, write)
