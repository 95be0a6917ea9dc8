"""The simulator calls every method that checks the invariants of a part of a replica, so none can be forgotten."""

import gc
import importlib
import inspect
import pkgutil
from collections.abc import Callable, Iterator
from types import FunctionType, ModuleType

import pytest

from rayraft.lab.simulation import Feature, Simulation
from rayraft.replica import Replica
from tests.lab.simulation.support import plans_with

pytestmark = pytest.mark.long

PACKAGES = ("rayraft.raft", "rayraft.replica", "rayraft.machine")
CHECK_NAMES = ("check", "check_invariants")
# The classes that no simulated node has, and why.
NOT_SIMULATED = {
    "BarrierState": "the simulated workers use no barriers",
    "LatchState": "the simulated workers use no latches",
    "Ledger": "the simulated workers use no ledgers",
    "TimerTable": "the simulated clients set no TTLs",
    "PrimitiveState": "its check is abstract",
    "LeaderLocality": "the event loop of a real node owns it",
    "StateReader": "it forks and starts threads",
}
SCENARIOS = (
    (Feature.KEYS, Feature.GUARDS, Feature.TIMERS, Feature.WRONG_DISKS),
    (Feature.DISK, Feature.TIMERS),
    (Feature.SHARDS,),
    (Feature.COORDINATION,),
)
MAX_SEEDS = 20

Calls = dict[tuple[type, int], object]  # each checked object, by the class that defines the check and its ID


def checks() -> Iterator[tuple[type, str]]:
    """Yield each class that defines a check, and the name of the method."""
    for package in map(importlib.import_module, PACKAGES):
        for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            module = importlib.import_module(found.name)
            for cls in vars(module).values():
                if isinstance(cls, type) and cls.__module__ == module.__name__:
                    yield from ((cls, name) for name in CHECK_NAMES if defines_check(cls, name))


def defines_check(cls: type, name: str) -> bool:
    method = vars(cls).get(name)
    is_protocol = getattr(cls, "_is_protocol", False)
    return isinstance(method, FunctionType) and not is_protocol and len(inspect.signature(method).parameters) == 1


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Calls:
    calls: Calls = {}

    def recording(cls: type, check: Callable[[object], None]) -> Callable[[object], None]:
        def record(self: object) -> None:
            calls[cls, id(self)] = self
            check(self)

        return record

    for cls, name in set(checks()):
        monkeypatch.setattr(cls, name, recording(cls, vars(cls)[name]))
    return calls


def parts_of(replica: Replica) -> Iterator[object]:
    """Yield everything that a replica refers to, up to the simulator's own objects."""
    seen = {id(replica)}
    pending: list[object] = [replica, replica.machine]
    while pending:
        yield (part := pending.pop())
        for other in gc.get_referents(part):
            is_code = isinstance(other, type | ModuleType | FunctionType)
            if id(other) not in seen and not is_code and not type(other).__module__.startswith("rayraft.lab."):
                seen.add(id(other))
                pending.append(other)


def test_simulator_calls_the_check_of_every_class(calls: Calls) -> None:
    classes = {cls for cls, _ in checks()}
    assert NOT_SIMULATED.keys() <= {cls.__name__ for cls in classes}
    missing = {cls for cls in classes if cls.__name__ not in NOT_SIMULATED}
    for seed in range(MAX_SEEDS):
        for features in SCENARIOS:
            Simulation(next(iter(plans_with(seed, *features, nodes=3, seconds=3.0)))).run()
        missing -= {cls for cls, _ in calls}
        if not missing:
            break
    assert not missing, f"nothing calls the checks of {sorted(cls.__name__ for cls in missing)}"


@pytest.mark.parametrize("features", SCENARIOS)
def test_check_of_a_replica_reaches_each_of_its_parts(calls: Calls, features: tuple[Feature, ...]) -> None:
    """Unlike the test of the classes, this one notices if only one of two instances is checked."""
    simulation = Simulation(next(iter(plans_with(0, *features, nodes=3, seconds=3.0))))
    simulation.run()
    classes = tuple(cls for cls, _ in checks())
    replicas = [node.replica for node in simulation.groups[0].nodes.values() if node.replica is not None]
    assert replicas
    for replica in replicas:
        calls.clear()
        replica.check()
        checked = {number for _, number in calls}
        unchecked = [part for part in parts_of(replica) if isinstance(part, classes) and id(part) not in checked]
        assert not unchecked, f"`Replica.check` skips {sorted(type(part).__name__ for part in unchecked)}"
