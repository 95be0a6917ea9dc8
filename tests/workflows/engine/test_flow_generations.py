"""Workers of different versions share a coordinator, and each run keeps the replay rules that it began with."""

from typing import Any

from rayraft.client.handle import Handle
from rayraft.machine.coordination.runs import NOTIFIED, RECORDED_CALLS, RECORDING, RUNS
from tests.coordination.support import Processes, Solo

OLD, NEW, NEXT = f"m/1/a#1{NOTIFIED}", f"m/2/a#1{RECORDING}", f"m/2/a#2{RECORDING}"


def join(coord: Handle, ticket: str) -> Any:
    return coord.join_run(RUNS, ticket, "main", None, b"code")


def test_run_with_an_empty_history_keeps_its_old_rules_until_it_continues_as_new(processes: Processes) -> None:
    coord = processes.new()[1]
    assert len(join(coord, OLD)) == 5  # what an old worker unpacks
    coord.leave(OLD)
    assert join(coord, NEW)
    assert coord.run_generation("main") == 0
    coord.continue_run(NEW, b"arguments", [])
    assert coord.run_generation("main") == RECORDED_CALLS


def test_old_application_does_not_take_over_a_new_run(processes: Processes) -> None:
    coord = processes.new()[1]
    assert join(coord, NEW)
    assert join(coord, OLD) is None
    coord.leave(NEW)
    assert "with the current rayraft" in coord.runs("")["main"]["waits_for"][0]
    coord.leave(OLD)
    assert join(coord, OLD) is None
    assert join(coord, NEXT)


def test_pool_of_old_workers_closes_although_a_new_run_is_queued(group: Solo, processes: Processes) -> None:
    group.stop_clock()
    coord = processes.new()[1]
    generation = coord.open_pool("pool", None)
    join(coord, NEW)
    coord.leave(NEW)
    coord.begin_run("main", b"code", None, pool="pool")
    assert coord.serve_pool(RUNS, OLD, "pool", None, generation) is None
    assert not coord.close_pool("pool", generation, 1.0, False)
    group.pass_time(2)
    assert coord.close_pool("pool", generation, 1.0, False)
    assert coord.serve_pool(RUNS, NEXT, "pool", None, coord.open_pool("pool", None))[0] == "main"
