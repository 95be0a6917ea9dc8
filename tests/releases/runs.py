"""Resume the workflows of a stored coordinator without Ray, and check their results.

``python -m tests.releases.runs SAMPLE.json DATA_DIR DATA_DIR`` resumes one copy as it is, and another after upgrading
the coordinator. Each needs a process of its own, because the stored class and the workflows' modules replace the
installed ones. A step returns whether it ran before or after the group was stored.
"""

import json
import multiprocessing
import sys
from contextlib import suppress
from datetime import datetime
from functools import partial, wraps
from pathlib import Path
from threading import Thread
from typing import Any
from unittest.mock import patch

import pytest

import rayraft
from rayraft.client import handle
from rayraft.coordination.coordinator_check import is_current_coordinator
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.api.timers import AtEnd
from rayraft.machine.code.classes import pack_class
from rayraft.machine.coordination.pools import DISPATCHER
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.ray.startup.initial_class import founding_machine
from rayraft.testing.clock import SandboxClock
from rayraft.testing.group import LocalGroup
from rayraft.testing.node import replica_execution_context
from rayraft.workflows.engine.worker import execute_run, take_run_from_pool
from tests.releases.calls import PROGRAMS
from tests.releases.support import Disk
from tests.releases.unfinished import StoredBlueprint
from tests.support import until


class StoredCoordinator:
    """A sandbox node on a stored disk, with threads in place of the workers that have died."""

    def __init__(self, disk: Disk, clock: SandboxClock) -> None:
        founding = founding_machine(str(disk.path))
        assert founding is not None
        with patch.multiple(
            "rayraft.testing.node", MemoryLogStore=lambda _: disk.log(), MemorySnapshotStore=disk.snapshots
        ):
            self.group = LocalGroup("coord", StoredBlueprint(founding), clock, verify=False)
        self._clock, self._replica = clock, self.group.node._replica
        self.handle = self._connect()
        self.handle.runs()  # this waits until the log is applied
        with replica_execution_context():
            calls = self._replica.machine.services.timers.pending_calls.values()
            self._replica.processes_ended(sorted({call.process for call in calls if type(call) is AtEnd}))

    def _connect(self) -> Any:
        machine = self._replica.machine.machine
        marks = marked_methods(machine.cls)
        self.group.commands = frozenset(name for name, mark in marks.items() if mark.is_command)
        self.group.queries, self.group.sealed = frozenset(marks) - self.group.commands, machine.sealed
        return self.group.connect()

    def upgrade(self, packed: bytes) -> None:
        handle.Method(self.handle, UPGRADE_COMMAND, is_command=True)(0, packed)
        self.handle = self._connect()

    def start_workers(self) -> None:
        self.group.run_host.ensure_workers(self.handle)
        for pool in self.handle.worker_pools().keys() - {DISPATCHER}:
            generation = self.handle.open_pool(pool, self._clock.now(), [])
            Thread(target=self._serve, args=(self._connect(), pool, generation), daemon=True).start()

    def _serve(self, coord: Any, pool: str, generation: int) -> None:
        with suppress(rayraft.ClientClosed):
            while run := take_run_from_pool(coord, 600, pool, generation):
                Thread(target=execute_run, args=(run,), daemon=True).start()


def check_workflows(coord: Any) -> None:
    """`programs/orders` has their code."""
    sequential, concurrent, failing, done = (
        rayraft.Flow(coord, name) for name in ("sequential", "concurrent", "failing", "note")
    )
    sequential.send("approved")
    concurrent.send("second")
    assert done.result() == ("done", "before")
    with pytest.raises(Exception, match="no money"):
        failing.result()
    assert failing.retry()
    assert failing.result(120) == (("first", "before"), "charged")
    first, second = ("tea", {"amount": 10}, "before"), (("inner", "before"), "before")
    assert sequential.result(120) == (first, second, True, "no money", "approved", ("last", "after"))

    def visit(number: int, when: str) -> Any:
        return (number, f"item {number}", when), (number, when)

    found = [visit(2, "before"), visit(1, "before"), ("thread", "before")]
    assert concurrent.result(120) == (found, "first", "second", [visit(3, "after")])


def upgrade_tasks(coord: Any) -> None:
    source = (PROGRAMS / "families" / "families.py").read_text().replace('note("end")', 'note("edited")')
    exec(source, edited := {"__name__": "families"})
    assert rayraft.Flows(coord).upgrade(edited["tasks"]) == 1


def check_families(coord: Any, found: dict[str, Any], upgrades: bool) -> None:
    """`programs/families` has their code."""
    run = partial(rayraft.Flow, coord)

    for name in ("parent/0", "parent/1", "tasks", "tasks", "cancelled", "window/2"):
        run(name).send("go")
    assert run("failing").retry()
    end = "end", "after"
    assert run("parent").result(120) == ([((number, "before"), "go", end) for number in range(2)], end)
    assert run("failing").result(120) == (("first", "before"), (("first", "before"), "charged"))
    assert run("witness").result(120) == (("cleanup", "before"), "go", end)
    assert run("cancelled").status()["state"] == "cancelled"
    assert run("tasks").result(120) == [((n, "before"), "go", ("edited", "after") if upgrades else end) for n in (1, 2)]

    until(lambda: run("window/3").status()["state"] != "not begun")
    for name in ("window/1", "window/3"):
        run(name).send("go")
    first, second, *others = run("window").result(120)
    assert (first, second) == (((0, "before"), "before"), ((2, "before"), "after"))
    assert sorted(others) == [((1, "before"), "after"), ((3, "after"), "after")]

    if "patching" in found["runs"]:
        run("patching").send("go")
        assert run("patching").result(120) == (("new", "before"), "go", True)

    assert rayraft.Schedule(coord, "report").next_run() is not None
    until(lambda: coord.runs("report/"))
    assert run(max(coord.runs("report/"))).result(120) == ("sales", "after")
    assert run("schedule:report").status()["state"] != "failed"


def resume(description: str, data_dir: str, upgrades: bool) -> None:
    found, clock = json.loads(Path(description).read_text()), SandboxClock()
    is_family, current = found["group"] == "families", pack_class(rayraft.Coordinator)
    sys.path.insert(0, str(PROGRAMS / ("families" if is_family else "orders")))  # for the bytecode of another Python
    if is_family:  # the schedule has missed one tick
        clock.skipped_seconds = datetime.fromisoformat(found["tick"]).timestamp() + 60 - clock.now()
    stored, rebuild = StoredCoordinator(Disk.all_of(Path(data_dir))[1], clock), handle._rebuild
    if upgrades or not is_current_coordinator(stored.handle):  # a client refuses an outdated one
        stored.upgrade(current)
    # The handles in the runs' arguments name a group on Ray.
    with patch.object(handle, "_rebuild", redirected(stored.group, rebuild)):
        if is_family and upgrades:
            upgrade_tasks(stored.handle)
        stored.start_workers()
        if is_family:
            check_families(stored.handle, found, upgrades)
        else:
            check_workflows(stored.handle)
        stored.group.close()


def redirected(group: LocalGroup, rebuild: Any) -> Any:
    """Return a replacement for the function that unpickles handles, which connects all of them to ``group``."""
    return wraps(rebuild)(lambda _, *rest: rebuild(group, *rest))


if __name__ == "__main__":
    for data_dir, upgrades in zip(sys.argv[2:], (False, True), strict=True):
        child = multiprocessing.get_context("fork").Process(target=resume, args=(sys.argv[1], data_dir, upgrades))
        child.start()
        child.join()
        assert child.exitcode == 0, f"it failed with {upgrades=}"
