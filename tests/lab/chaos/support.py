"""Helpers shared by the chaos tests: a scripted group, and reports as text."""

import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from rich.console import Console

from rayraft.lab.chaos.group import Group
from rayraft.lab.chaos.records import NodeObservation
from rayraft.lab.chaos.testbed.machines import Machine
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


def text_of(item: object) -> str:
    console = Console(width=120, record=True, file=None, quiet=False)
    with console.capture() as captured:
        console.print(item)
    return captured.get()
