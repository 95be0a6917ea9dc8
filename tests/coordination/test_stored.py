"""What the first coordinator has stored goes on in the one of today."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.machine.calls import encode_call
from rayraft.machine.code import classes
from rayraft.machine.code.classes import pack_class
from rayraft.machine.code.modules import uninstall_overlay
from rayraft.machine.coordination.pools import Pool
from rayraft.machine.coordination.registry import KINDS
from rayraft.machine.coordination.runs import Run
from rayraft.machine.coordination.schedules import ScheduleState
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.timer_calls import FIRE_TIMER_COMMAND
from rayraft.machine.wire.requests import pack_calls
from tests.machine.support import ask, run
from tests.releases.support import StoredGroup, samples

[STORED] = [each.values[0] for each in samples() if str(each.values[0]) == "227f0c9/coordination"]


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[ObjectMachine]:
    group = StoredGroup(STORED.unpack(tmp_path), (rayraft.Coordinator, (), {}))
    group.catch_up()
    found: Any = group.elect().machine.machine
    yield found
    group.close()
    uninstall_overlay()
    classes.load_first_working_pickle.cache_clear()


def test_state_from_the_first_coordinator_version_works_after_an_upgrade(machine: ObjectMachine) -> None:
    before = ask(machine, "overview")
    assert run(machine, UPGRADE_COMMAND, machine.version, pack_class(rayraft.Coordinator)) == 1
    coordinator: Any = machine._object
    coordinator.check()
    assert ask(machine, "overview") == before
    assert "retry" in machine.methods

    # m/2/b has the third job, waits for another one, and has the second part.
    assert run(machine, "take", "queue/1", "m/3/c#1") is None
    assert run(machine, "withdraw", "m/2/b#61")
    assert run(machine, "fail", "m/2/b#51", "it broke")
    assert ask(machine, "answers", ["m/3/c#1"]) == {"m/3/c#1": [None, 2]}
    assert run(machine, "finish", "m/3/c#1")
    assert run(machine, "work", "progress/1", "m/3/c#2") == [3, 1]
    assert run(machine, "finish", "m/2/b#71")
    assert run(machine, "finish", "m/3/c#2")
    assert run(machine, "work", "progress/1", "m/3/c#3") is False
    assert ask(machine, "counts", "progress/1") == {"todo": 0, "doing": 0, "done": 3}
    coordinator.check()
    for number in machine.services.timers.timer_ids_for_exited_processes(["m/1/a", "m/2/b"]):
        machine.apply(pack_calls([encode_call(FIRE_TIMER_COMMAND, (number,), {})]))
    coordinator.check()


RETRYING = "aside deadlines failures limits resting rests"
STORED_ORDER = {
    KINDS["queue"]: f"jobs last maxsize order putters taken takers ids names past past_before wanted {RETRYING}",
    KINDS["progress"]: f"doing done todo workers away replaced sizes {RETRYING} values",
    KINDS["flow"]: f"ahead asking line listeners runs taken workers {RETRYING} assigned displaced pools "
    "modules retention finished retention_timer schedules clock_offset reported_offset has_new_expressions",
    ScheduleState: "definition expressions covered previous held_since",
    KINDS["barrier"]: "parties waiting",
    KINDS["latch"]: "left waiting",
    Pool: "generation last_active line size",
    Run: "again begun code doing former kept listens mail outcome since steps ticket token until "
    "signature modules internal parent children again_children cancel resumes timeout timer",
}


@pytest.mark.parametrize("kind", STORED_ORDER)
def test_persisted_struct_fields_keep_their_order(kind: Any) -> None:
    stored = tuple(STORED_ORDER[kind].split())
    assert kind.__struct_fields__[: len(stored)] == stored, "a new field comes behind all of these"
