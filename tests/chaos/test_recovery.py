"""The nemesis tells a node that resumes from its disk from one that is rebuilt or stays away."""

from __future__ import annotations

import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.lab.chaos import nemesis
from rayraft.lab.chaos.group import Group
from rayraft.lab.chaos.machines import Machine
from rayraft.lab.chaos.records import NodeObservation
from rayraft.lab.chaos.schedule import Fault, FaultKind
from rayraft.ray.settings import Settings


class ScriptedGroup(Group):
    """Nodes 1 to 3 on machines 1 to 3. A replacement machine runs the node ``successor``, or none."""

    def __init__(self, directory: Path, successor: int | None) -> None:
        self.running = {1: 1, 2: 2, 3: 3}  # by machine
        self.members = [1, 2, 3]
        self.successor = successor
        machines: Any = SimpleNamespace(
            shared=directory,
            machines={i: Machine(i, "", directory) for i in self.running},
            up=[1, 2],
            kill_machine=self.running.pop,
            replace_machine=self.replace_machine,
            start_machine=lambda _: None,
            heal=lambda: None,
        )
        super().__init__(machines, [1, 2, 3], Settings())

    def replace_machine(self, machine: int) -> None:
        if self.successor is not None:
            self.running[machine] = self.successor
            self.members = sorted(self.running.values())

    def now(self, group: int | None = None) -> dict[int, NodeObservation]:
        fields: dict[str, Any] = {"leader": 1, "serves": True, "voters": self.members}
        return {
            machine: NodeObservation(
                time.monotonic(), machine, node, 0, "running", "follower" if node > 1 else "leader", **fields
            )
            for machine, node in self.running.items()
        }


@pytest.mark.parametrize(
    ("successor", "error"),
    [(2, ""), (4, "a node was rebuilt although its disk is intact"), (None, "the nodes of m2 did not resume")],
)
def test_only_the_old_node_may_come_back(
    successor: int | None, error: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nemesis, "RECOVERY_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr(nemesis, "FRESH_SECONDS", 0.0)
    fault = Fault(1, FaultKind.MACHINE_REPLACED, delay=0.0, seconds=0.0, target_selection_seed=0)
    injection = nemesis.Nemesis(ScriptedGroup(tmp_path, successor)).run_fault(fault)
    assert not injection.failed
    assert injection.recovery_error.startswith(error)
    assert bool(injection.recovery_error) == bool(error)
