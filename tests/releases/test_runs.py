"""A run that is under way goes on with a later rayraft: that finds its steps and files as they were stored."""

from __future__ import annotations

import hashlib
import pickle
import sys
import time
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.machine.coordination.runs import RUNS
from tests.coordination.support import solo
from tests.releases.calls import PROGRAMS
from tests.releases.support import samples
from tests.support import until


@rayraft.step
def load(*args: Any, **kwargs: Any) -> None:
    raise AssertionError("it was done before")


def test_step_results_recorded_by_an_older_release_are_replayed(tmp_path: Path) -> None:
    (file := tmp_path / "a.result").write_bytes(content := pickle.dumps("from a file", 5))
    stored = [
        (":1", "4470a3cb1ce42267", pickle.dumps("plain", 5)),
        (":2", "8d79d817beefe068", b"F" + hashlib.sha256(content).digest() + bytes(file)),
    ]

    def main() -> Any:
        first = load.remote("monday", [1, 2.5, None], of={"a": b"b"})
        return first.result(), load(first)

    with solo() as group, group.connect() as coord:
        coord.join_run(RUNS, "m/1/a#1", "main", 0.0, b"code")
        for key, mark, data in stored:
            assert coord.record_step("m/1/a#1", key, "load()", bytes.fromhex(mark), True, data)
        coord.leave("m/1/a#1")
        assert rayraft.Flow(coord, "main", main).result() == ("plain", "from a file")


STORED = [each for each in samples() if each.id.endswith("/workflows")]


@pytest.mark.cluster
@pytest.mark.long
@pytest.mark.parametrize("upgrades", [False, True], ids=["stored coordinator", "upgraded"])
@pytest.mark.parametrize("sample", STORED)
def test_workflows_stored_by_an_older_release_resume(
    sample: Any, upgrades: bool, start_group: Any, tmp_path: Path
) -> None:
    """`programs/orders` has their code. Each step says whether it ran before the group was stored, or after."""
    if sample.found["python"] != [*sys.version_info[:2]]:
        pytest.skip("its runs are stored as bytecode of another Python")
    coord = start_group(rayraft.Coordinator, "workflows", nodes=1, data_dir=sample.unpack(tmp_path))
    if upgrades:
        coord.cluster.upgrade(rayraft.Coordinator)
        coord = rayraft.connect("workflows")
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


FAMILIES = [each for each in samples() if each.id.endswith("/families")]


@pytest.mark.cluster
@pytest.mark.long
@pytest.mark.parametrize("upgrades", [False, True], ids=["stored coordinator", "upgraded"])
@pytest.mark.parametrize("sample", FAMILIES)
def test_child_workflows_and_schedules_of_an_older_release_resume(
    sample: Any, upgrades: bool, start_group: Any, tmp_path: Path
) -> None:
    """`programs/families` has their code."""
    if sample.found["python"] != [*sys.version_info[:2]]:
        pytest.skip("its runs are stored as bytecode of another Python")
    has_missed_a_tick = time.time() > datetime.fromisoformat(sample.found["tick"]).timestamp()
    coord = start_group(rayraft.Coordinator, "families", nodes=1, data_dir=sample.unpack(tmp_path))
    if upgrades:
        coord.cluster.upgrade(rayraft.Coordinator)
        coord = rayraft.connect("families")
        source = (PROGRAMS / "families" / "families.py").read_text().replace('note("end")', 'note("edited")')
        exec(source, edited := {"__name__": "families"})
        assert rayraft.Flows(coord).upgrade(edited["tasks"]) == 1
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

    if "patching" in sample.found["runs"]:
        run("patching").send("go")
        assert run("patching").result(120) == (("new", "before"), "go", True)

    assert rayraft.Schedule(coord, "report").next_run() is not None
    if has_missed_a_tick:
        until(lambda: coord.runs("report/"))
        assert run(max(coord.runs("report/"))).result(120) == ("sales", "after")
    assert run("schedule:report").status()["state"] != "failed"
