"""A member that restarts before its log lists any peer still ends its probation."""

from typing import Any

import pytest

from rayraft.raft.types import Configuration
from rayraft.replica.faults.disk_guard import DiskGuard
from tests.lab.simulation.support import edit_method
from tests.lab.simulation.test_cold_start import run
from tests.lab.simulation.wrong_disks import Group, Machine


class WithoutMembers:
    configuration = Configuration()

    def __init__(self, raft: Any) -> None:
        vars(self)["_raft"] = raft

    def __getattr__(self, name: str) -> Any:
        return getattr(self._raft, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._raft, name, value)


@pytest.mark.parametrize("is_planted", [False, True])
def test_new_member_asks_the_nodes_that_contact_it(is_planted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if is_planted:
        edit_method(monkeypatch, DiskGuard, "tick", "*peers, *self._last_heard,", "*peers,")
    group = Group(1)
    group.load = 0.3
    group._tick()
    run(group, 8)
    group.processes[:] = [process for process in group.processes if process.node != 3]
    group.machines[3] = Machine()  # after a reboot, its host cannot vouch for the disk
    monkeypatch.setattr(
        "tests.lab.simulation.wrong_disks.DiskGuard",
        lambda raft, *args, **kwargs: DiskGuard(WithoutMembers(raft), *args, **kwargs),
    )
    group.start(3)
    guard = group.processes[-1].guard

    def lose_gossip(node: int, stamp: Any, report: Any) -> None:
        if report.in_reply_to == guard._incarnation:
            DiskGuard._on_report(guard, node, stamp, report)

    guard._on_report = lose_gossip  # it would prompt a request too
    assert (3 in run(group, 12)) is not is_planted
