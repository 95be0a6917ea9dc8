"""The disk guard of an idle group does not wake its node."""

import math

import pytest

from rayraft.raft.raft import Raft
from tests.lab.simulation.test_cold_start import run
from tests.lab.simulation.wrong_disks import Group


def test_guard_has_a_deadline_unless_it_is_active_in_a_quiesced_group(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Group(1)
    group.load = 0.3
    group._tick()
    run(group, 8)
    group.processes[:] = [process for process in group.processes if process.node != 3]
    group.start(3)
    active, on_probation = group.processes[0], group.processes[-1]
    for is_quiesced in (False, True, False):
        monkeypatch.setattr(Raft, "quiesced", is_quiesced)
        for process in (active, on_probation):
            process.guard.tick(process.raft.now)
        assert active.guard.next_deadline == (math.inf if is_quiesced else active.guard.next_tick)
        assert on_probation.guard.next_deadline == on_probation.guard.next_tick < math.inf
