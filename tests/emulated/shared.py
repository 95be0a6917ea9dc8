"""A pytest plugin with three emulated machines and one group, for all tests that need Ray on separate machines.

These tests run one after another, and the last one removes the machines, so that no other Ray runs beside them.
"""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from rayraft.lab.chaos.group import Group
from rayraft.lab.chaos.run import RAY_ENVIRONMENT, ChaosPlan
from rayraft.lab.chaos.station import STOP_SIGNAL_FILE
from rayraft.lab.chaos.testbed.machines import Machines, RayOptions
from tests.emulated.support import need_machines
from tests.light_ray import use_light_ray

PLAN = ChaosPlan(machines=3, repeats=1)
# Ray declares a rebooted machine dead after 4 s, but one that is cut off only after a minute, which outlasts every cut.
RAY = RayOptions(environment=RAY_ENVIRONMENT | {"RAY_health_check_timeout_ms": "5000"}, minimal=True)


def uses_shared_machines(item: pytest.Item) -> bool:
    return "_bed" in getattr(item, "fixturenames", ())


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=uses_shared_machines)


class Bed(ExitStack):
    """Starts the machines and their group on demand."""

    _machines: Machines | None = None

    def group(self) -> Group:
        if self._machines is None:
            use_light_ray(self.enter_context(pytest.MonkeyPatch.context()))
            self._machines = self.enter_context(Machines(PLAN.machines, ray=RAY))
            self.callback(setattr, self, "_machines", None)
            self.group().start()
        return Group(self._machines, sorted(self._machines.machines), PLAN.settings, by_label=True)


@pytest.fixture(scope="session")
def _bed() -> Iterator[Bed]:
    need_machines()
    with Bed() as bed:
        yield bed


@pytest.fixture
def group(_bed: Bed, request: pytest.FixtureRequest) -> Iterator[Group]:
    """Return a group with a node on each machine and no clients. Ray's head is on machine 1.

    A test that passes leaves the machines up and connected. After a failure, the next test gets new ones.
    """
    session, failures = request.session, request.session.testsfailed
    with ExitStack() as unless_reusable:
        unless_reusable.callback(_bed.close)
        yield (group := _bed.group())
        later = session.items[session.items.index(request.node) + 1 :]
        if session.testsfailed == failures and any(map(uses_shared_machines, later)):
            _remove_clients(group)
            unless_reusable.pop_all()


def _remove_clients(group: Group) -> None:
    """The journals stay, because they explain the group's state to the checks of later tests."""

    def kill_stations() -> None:
        import ray

        for actor in ray.util.list_named_actors(all_namespaces=True):
            if actor["name"].startswith("Station-"):
                ray.kill(ray.get_actor(**actor))

    if (stop_signal := group.journal_directory / STOP_SIGNAL_FILE).exists():
        group.order(kill_stations)
        machines = group.machines
        group.wait_until(lambda: not any(machines.processes(i, "ray::Station") for i in machines.up), "clients remain")
        stop_signal.unlink()
