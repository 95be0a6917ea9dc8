"""Every machine of a group and of a sharded object is drained and terminated in turn, under reads and writes.

The clients run on the Ray head's machine, which holds no node, so they outlive every node that they first knew.
"""

import json
import secrets
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import rayraft
from rayraft.gateway.url import DEFAULT_PORT
from rayraft.lab.chaos.admin import start_gateway
from rayraft.lab.chaos.group import check_operations
from rayraft.lab.chaos.records import JournalReader, OperationLog
from rayraft.lab.chaos.station import ClientPlan, Clients, GatewayAccess
from rayraft.lab.chaos.store import Store
from rayraft.lab.chaos.testbed.machines import HEAD, INDEX_LABEL, BedError, Driver, Machines, wait_for
from rayraft.ray.admin.cluster import find_cluster
from rayraft.ray.machines.disk_survey import LOCATIONS_FILE, read_locations
from rayraft.ray.reports import received_reports
from rayraft.ray.sharding.cluster import groups_of
from tests.cli.support import invoke
from tests.emulated.shared import RAY
from tests.light_ray import use_light_ray

SHARDS = {"plain": None, "sharded": 2}  # by object
NODES = 3
IDLE_KEY = "idle"
HANG_SECONDS = 240.0  # this timeout only detects a hang
NOTICE_SECONDS = 3600
# Short logs make each new node start from a snapshot.
SETTINGS = rayraft.Settings(replace_after=15.0, snapshot_entries=300, snapshot_trailing=50)
CLIENTS = ClientPlan(clients=2, timeout_s=HANG_SECONDS, pause_s=0.1)


class Members(NamedTuple):
    """The machines of one group, by name."""

    leader: str
    voters: list[str]
    others: list[str]  # of the nodes that are joining or leaving


# --- in drivers on the head's machine ---------------------------------------------------------------------------------


def start_object(name: str, data: Path) -> None:
    rayraft.start(
        Store,
        name=name,
        nodes=NODES,
        shards=SHARDS[name],
        data_dir=data / name,
        placement={INDEX_LABEL: f"!{HEAD}"},
        settings=SETTINGS,
        start_timeout=HANG_SECONDS,
    ).close()


def restart_object(name: str, data: Path) -> dict[str, Any]:
    """Compare the replicas, then shut the object down and start it from its disks. Return its items."""
    with rayraft.connect(name, timeout=HANG_SECONDS) as handle:
        for group in groups_of(name):
            assert len(find_cluster(group).wait_until_equal(HANG_SECONDS)) == NODES
        handle.cluster.shutdown()
    start_object(name, data)
    with rayraft.connect(name, timeout=HANG_SECONDS) as handle:
        return dict(handle.scan_range())


_clients: dict[str, list[Clients]] = {}  # by object
_idle_handles: dict[str, rayraft.Handle] = {}


def start_clients(name: str, directory: Path, gateway: GatewayAccess) -> None:
    """Of each pair, one client only writes and one also reads. The second pair's reader uses the gateway."""
    _clients[name] = [Clients(HEAD, name, directory, CLIENTS, route) for route in (None, gateway)]


def stop_clients(name: str) -> None:
    for pair in _clients.pop(name):
        pair.stop()


def open_idle_handle(name: str) -> None:
    _idle_handles[name] = rayraft.connect(name, timeout=HANG_SECONDS)
    assert _idle_handles[name].increment(IDLE_KEY) == 1
    assert dict(_idle_handles[name].scan_range()) == {IDLE_KEY: 1}  # it now knows the nodes of every shard


def read_through_idle_handle(name: str) -> dict[str, Any]:
    with _idle_handles.pop(name) as handle:
        assert handle.increment(IDLE_KEY) == 2
        return dict(handle.scan_range())


def status_by_object() -> dict[str, Any]:
    """Run `rayraft status --json` in this process, which saves a connection to Ray for each poll."""
    results = {name: invoke("status", name, "--json") for name in SHARDS}
    for result in results.values():
        assert result.exit_code == 0, (result.output, result.exception)
    return {name: json.loads(result.stdout) for name, result in results.items()}


def members_by_group() -> dict[str, Members | None]:
    return {group: members_of(group) for name in SHARDS for group in groups_of(name)}


def members_of(group: str) -> Members | None:
    """Return None while the group has no leader."""
    cluster = find_cluster(group)
    reports = received_reports(cluster.status(2.0))
    for report in reports.values():
        if report.replica is not None and report.replica.role == "leader" and report.replica.serves:
            configuration = report.replica.configuration
            homes = {
                node: str(report.places.get(node, "unknown")) for node in {*configuration.members(), *cluster.nodes}
            }
            voters = [homes.pop(node) for node in configuration.voters]
            return Members(str(report.home), sorted(voters), sorted(homes.values()))
    return None


# --- in the test's process --------------------------------------------------------------------------------------------


def switch_off_outcome(status: Any, machine: str) -> str:
    """A draining machine leaves the Ray cluster, and with it the status, once nothing runs on it."""
    answers = {each["machine"]: each["switch_off"]["outcome"] for each in status["machines"]}
    return answers.get(machine, "unused")


class Workload:
    """The clients of one object, and their history."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.log = OperationLog()
        self._reader = JournalReader(directory)
        directory.mkdir()

    def poll(self) -> None:
        for call in self._reader.poll():
            self.log.add(call)
        assert not self.log.errors, self.log.failures[:5]

    def serves_every_client(self, since: float) -> bool:
        self.poll()
        return len({client for at, client in self.log.acknowledged if at > since}) == 2 * CLIENTS.clients


class Fleet:
    """The machines, as their operator handles them."""

    def __init__(self, machines: Machines, operator: Driver) -> None:
        self.machines = machines
        self.workloads = {name: Workload(machines.shared / name) for name in SHARDS}
        self._operator = operator
        self._began = time.monotonic()

    @property
    def workers(self) -> list[int]:
        return [i for i in self.machines.up if i != HEAD]

    def name(self, i: int) -> str:
        return self.machines.machines[i].name

    def say(self, text: str) -> None:
        print(f"{time.monotonic() - self._began:5.0f} s: {text}", flush=True)

    def wait_until(self, condition: Callable[[], Any], otherwise: str) -> Any:
        try:
            return wait_for(condition, HANG_SECONDS, otherwise, every_s=0.5)
        except BedError as error:
            raise BedError(f"{error}: {self._operator.call(members_by_group)}") from None

    def wait_for_groups(self, condition: Callable[[list[Members]], bool], otherwise: str) -> dict[str, Members]:
        def probe() -> dict[str, Members] | None:
            groups = self._operator.call(members_by_group)
            return groups if all(groups.values()) and condition([*groups.values()]) else None

        return self.wait_until(probe, otherwise)

    def wait_until_settled(self) -> dict[str, Members]:
        """Wait until every group has one voter on each worker and no other node, and every client is served."""
        names = sorted(map(self.name, self.workers))
        assert len(names) == NODES
        groups = self.wait_for_groups(
            lambda groups: all(each.voters == names and not each.others for each in groups),
            f"the nodes are not on {names}",
        )
        now = time.monotonic()
        self.wait_until(
            lambda: all(each.serves_every_client(now) for each in self.workloads.values()), "a client is not served"
        )
        self.say(f"settled on {names}")
        return groups

    def disks_list_only_members(self) -> bool:
        """A cold start waits for the machines that the disks list."""
        files = [file for i in self.workers for file in self.machines.machines[i].disk.rglob(LOCATIONS_FILE)]
        listed = {str(place) for file in files for place in read_locations(file.parent).values()}
        return listed == set(map(self.name, self.workers))

    def machine_of_leader(self, group: str) -> int:
        leader = self.wait_until_settled()[group].leader
        return next(i for i in self.workers if self.name(i) == leader)

    def machine_of_supervisor(self) -> int:
        """Return the oldest machine that runs a supervisor."""
        return self.wait_until(
            lambda: next((i for i in self.workers if self.machines.processes(i, "ray::Supervisor")), None),
            "no supervisor is running",
        )

    def add_spares(self, count: int) -> list[str]:
        return [self.name(self.machines.add_machine()) for _ in range(count)]

    def drain(self, *leaving: int) -> None:
        for i in leaving:
            self.machines.drain(i, NOTICE_SECONDS)
            self.say(f"draining {self.name(i)}")

    def terminate(self, *leaving: int) -> None:
        for i in leaving:
            self.say(f"terminating {self.name(i)}")
            self.machines.terminate_machine(i)

    def wait_for_status(self, condition: Callable[[Any], bool], otherwise: str) -> None:
        """Wait until the output of `rayraft status --json` meets the condition for both objects."""
        self.wait_until(lambda: all(map(condition, self._operator.call(status_by_object).values())), otherwise)

    def rotate(self, i: int) -> None:
        """Drain the machine, and terminate it as soon as `status` says that it holds no node."""
        self.add_spares(1)
        self.drain(i)
        self.wait_for_status(
            lambda status: switch_off_outcome(status, self.name(i)) == "unused", f"a node remains on {self.name(i)}"
        )
        self.terminate(i)
        self.wait_until_settled()

    def rotate_together(self, *leaving: int) -> None:
        """Drain a majority of the machines, and terminate them as soon as `status` allows it."""
        self.drain(*leaving)
        for status in self._operator.call(status_by_object).values():
            assert not status["switch_off_draining"]["allowed"]
            assert status["missing_machines"] == len(leaving)
        self.add_spares(len(leaving))
        self.wait_for_status(lambda status: status["switch_off_draining"]["allowed"], "they may not be switched off")
        self.terminate(*leaving)
        self.wait_until_settled()

    def rotate_without_waiting(self, i: int) -> None:
        """Drain the machine, and terminate it as soon as a node starts on the spare."""
        (spare,) = self.add_spares(1)
        self.drain(i)
        for status in self._operator.call(status_by_object).values():
            assert switch_off_outcome(status, self.name(i)) != "fails"
        self.wait_for_groups(
            lambda groups: any(spare in each.voters + each.others for each in groups), f"no node starts on {spare}"
        )
        self.terminate(i)
        self.wait_until_settled()


@pytest.mark.release
@pytest.mark.cluster
def test_objects_survive_the_draining_and_termination_of_all_their_machines(monkeypatch: pytest.MonkeyPatch) -> None:
    use_light_ray(monkeypatch)
    with (
        Machines(1 + NODES, ray=replace(RAY, minimal=False)) as machines,  # the CLI needs pydantic
        Driver(machines, HEAD, HANG_SECONDS) as operator,
        Driver(machines, HEAD, HANG_SECONDS) as busy,
        Driver(machines, HEAD, HANG_SECONDS) as idle,  # its handles make no call while the machines change
    ):
        fleet = Fleet(machines, operator)
        host, token = machines.machines[HEAD].address, secrets.token_hex(32)
        operator.call(start_gateway, host, token, *machines.authority.issue(host))
        gateway = GatewayAccess(f"{host}:{DEFAULT_PORT}", token, machines.authority.certificate)
        for name, workload in fleet.workloads.items():
            operator.call(start_object, name, machines.data)
            idle.call(open_idle_handle, name)
            busy.call(start_clients, name, workload.directory, gateway)

        original = set(fleet.workers)
        fleet.rotate(fleet.machine_of_leader("plain"))
        fleet.rotate(fleet.machine_of_supervisor())
        while remaining := original.intersection(fleet.workers):
            fleet.rotate(min(remaining))
        fleet.rotate_together(*fleet.workers[:2])
        fleet.rotate_without_waiting(fleet.machine_of_leader("sharded#0"))
        fleet.wait_until(fleet.disks_list_only_members, "a disk lists a terminated machine")

        for name, workload in fleet.workloads.items():
            busy.call(stop_clients, name)
            invoked = time.monotonic()
            final = idle.call(read_through_idle_handle, name)
            returned = time.monotonic()
            workload.poll()
            verdict = check_operations(workload.log, final, invoked, returned)
            assert verdict.good, f"{verdict.history.explain()}\nlost: {verdict.lost[:5]}\ntwice: {verdict.repeated[:5]}"
            fleet.say(f"{name}: checked {verdict.history.operations} operations, {verdict.commands} of them writes")
            assert operator.call(restart_object, name, machines.data) == final
