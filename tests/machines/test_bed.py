"""The test bed itself: machines are separate, faults do what they should, and nothing is left behind."""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path

import pytest

from rayraft.lab.chaos import disks
from rayraft.lab.chaos.machines import INDEX_LABEL, BedError, Direction, Machines, RayOptions, wait_for
from tests.machines.support import hears

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

LISTEN = "import socket, sys; s = socket.create_server((sys.argv[1], 7000)); print('up', flush=True); s.accept()"


def cards(machines: Machines) -> list[str]:
    """Return the bridge and the cables to it."""
    return [name for _, name in socket.if_nameindex() if name.startswith(machines.network)]


def test_simulated_machines_have_separate_hostnames_disks_and_processes() -> None:
    with Machines(2, ray=None) as machines:
        assert machines.run(1, ["hostname"]) == "m1\n"
        machines.run(1, ["touch", str(machines.data / "mine")])
        assert machines.run(1, ["ls", str(machines.data)]) == "mine\n"
        assert machines.run(2, ["ls", str(machines.data)]) == ""
        assert machines.run(2, ["ls", "/dev/shm"]) == ""
        assert {process.inner_id for process in machines.processes(2)} == {1}


def test_network_partitions_block_traffic_until_healed() -> None:
    with Machines(3, ray=None) as machines:
        assert hears(machines, 1, 2, 20)
        machines.cut(1, 2, Direction.FORTH)
        assert not hears(machines, 1, 2, 0.3)
        assert hears(machines, 2, 1, 20)
        machines.heal()
        assert hears(machines, 1, 2, 20)
        machines.isolate(3, Direction.BACK)
        assert not hears(machines, 1, 3, 0.3)
        assert hears(machines, 3, 1, 20)
        machines.heal()
        machines.bridge([1], [3])
        assert not hears(machines, 3, 1, 0.3)
        assert hears(machines, 1, 2, 20)
        assert hears(machines, 2, 3, 20)


def test_machine_restart_kills_processes_but_keeps_disk_and_partitions() -> None:
    with Machines(2, ray=None) as machines:
        machines.run(2, ["touch", str(machines.data / "kept")])
        busy = machines.popen(2, ["sleep", "1000"])
        wait_for(lambda: len(machines.processes(2)) == 2, 20, "the command does not begin")
        machines.cut(1, 2, Direction.FORTH)
        machines.kill_machine(2)
        busy.wait(20)
        assert machines.up == [1]
        with pytest.raises(BedError, match="m2 is down"):
            machines.run(2, ["true"])
        machines.start_machine(2)
        assert machines.run(2, ["ls", str(machines.data)]) == "kept\n"
        assert not hears(machines, 1, 2, 0.3), "a cut outlives the machine's restart"
        machines.heal()
        assert hears(machines, 1, 2, 20)


def test_replacement_machine_has_a_new_name_and_address_but_the_old_disk() -> None:
    with Machines(2, ray=None) as machines:
        machines.run(2, ["touch", str(machines.data / "kept")])
        head, old = machines.head, machines.machines[2].address
        machines.cut(2, 1, Direction.FORTH)
        machines.replace_machine(2)
        assert machines.run(2, ["hostname"]) == "m2-1\n"
        assert machines.machines[2].address != old
        assert machines.machines[2].labels == {INDEX_LABEL: "2"}
        assert machines.run(2, ["ls", str(machines.data)]) == "kept\n"
        assert not hears(machines, 2, 1, 0.3), "a cut applies to the new address"
        machines.heal()
        machines.replace_machine(1)
        assert (machines.run(1, ["hostname"]), machines.head) == ("m1-1\n", head)
        assert hears(machines, 2, 1, 20)


def test_a_machine_without_rayraft_joins_and_leaves() -> None:
    with Machines(1, ray=None) as machines:
        for _ in range(2):
            with machines.machine_without_rayraft() as i:
                assert hears(machines, i, 1, 20)
                assert not machines.machines[i].labels
                with pytest.raises(BedError, match="ModuleNotFoundError"):
                    machines.run(i, [sys.executable, "-c", "import rayraft"])
            assert list(machines.machines) == [1]


def test_filled_disk_rejects_writes_until_space_is_freed() -> None:
    with Machines(2, ray=None, disk_bytes={2: 1 << 20}) as machines:
        machines.fill(2)
        with pytest.raises(BedError, match="No space left"):
            machines.run(2, ["dd", "if=/dev/zero", f"of={machines.data}/file", "bs=64k", "count=4"])
        machines.make_room(2)
        machines.run(2, ["dd", "if=/dev/zero", f"of={machines.data}/file", "bs=64k", "count=4"])
        with pytest.raises(BedError, match="no disk of its own"):
            machines.fill(1)


WRITE = """
import os
for name in ["synced", "lost"]:
    file = os.open(name, os.O_CREAT | os.O_WRONLY)
    os.write(file, b"x")
    if name == "synced":
        os.fsync(file)
        os.fsync(os.open(".", os.O_RDONLY))
"""


def test_simulated_power_loss_keeps_only_synced_files() -> None:
    if reason := disks.why_not():
        pytest.skip(reason)
    with Machines(2, ray=None, loop_disks=[2]) as machines:
        for turn in (1, 2):
            directory = machines.data / str(turn)
            command = f"mkdir {directory}; cd {directory}; exec {sys.executable} -S -c '{WRITE}'"
            machines.run(2, ["sh", "-c", command])
            machines.lose_power(2)
            assert machines.up == [1]
            machines.start_machine(2)
            assert machines.run(2, ["ls", str(directory)]) == "synced\n"
        with pytest.raises(BedError, match="no disk that can lose power"):
            machines.lose_power(1)


def test_testbed_removes_processes_mounts_and_devices_after_an_exception() -> None:
    machines = Machines(2, ray=None, disk_bytes={1: 1 << 20})
    base = machines.base
    inside: list[int] = []

    def fail() -> None:
        with machines:
            machines.popen(1, ["sleep", "1000"])
            wait_for(lambda: len(machines.processes(1)) == 2, 20, "the command does not begin")
            inside.extend(process.id for i in machines.up for process in machines.processes(i))
            assert len(cards(machines)) == 3
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fail()
    assert len(inside) == 3
    wait_for(lambda: not any(os.path.exists(f"/proc/{pid}/exe") for pid in inside), 20, "processes are left")
    assert not base.exists()
    assert str(base) not in Path("/proc/mounts").read_text()
    wait_for(lambda: not cards(machines), 20, "a network card is left")


def test_ray_processes_return_to_normal_priority_after_startup() -> None:
    with Machines(1) as machines:
        threads = [int(name) for each in machines.processes(1) for name in os.listdir(f"/proc/{each.id}/task")]
        assert len(machines.processes(1, "ray::")) > 0
        assert {os.getpriority(os.PRIO_PROCESS, thread) for thread in threads} == {0}


def test_failed_ray_start_raises_and_cleans_up() -> None:
    machines = Machines(1, ray=RayOptions(environment={"PYTHONHOME": "/nowhere"}))
    with pytest.raises(BedError, match=r"Ray did not start on m1(.|\n)*PYTHONHOME"), machines:
        pass
    assert not machines.base.exists()
    wait_for(lambda: not cards(machines), 20, "a network card is left")
