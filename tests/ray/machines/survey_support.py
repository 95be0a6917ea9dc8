"""Fake machines and disks for tests of surveys and start plans.

They are not in `support.py`, because every group that runs its `Ledger` stores that module's source and imports.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from rayraft.ray.machines import survey_tasks as survey_module
from rayraft.ray.machines.autoscaler import AutoscalerStatus
from rayraft.ray.machines.disk_survey import Answer, DiskSurvey, NodeDirectory
from rayraft.ray.machines.placement import MACHINE_LABEL, Machine, Place, Placement
from rayraft.ray.machines.storage_checks import Ground
from rayraft.ray.settings import Settings
from rayraft.ray.spec import NodeSpec
from rayraft.ray.startup import plan
from rayraft.ray.startup.attempt import StartAttempt
from rayraft.ray.startup.facts import gather_facts
from rayraft.ray.startup.options import StartOptions
from rayraft.ray.startup.plan import StartPlan, plan_start, survey_disks
from rayraft.storage.guards.identity import FoundingClass, Identity, create_identity, seal

FOUNDERS = (1, 2, 3)


def at(name: str) -> Place:
    return Place(MACHINE_LABEL, name)


def found(node: int, machine: str, places: Mapping[int, str] | None = None, **how: Any) -> NodeDirectory:
    how = {"voters": FOUNDERS, "sealed": True} | how
    identity = Identity(group="g", cluster_id="c", node_id=node, disk_id=f"{node} on {machine}", **how)
    there = {other: at(name) for other, name in (places or {}).items()}
    return NodeDirectory(node, f"/{machine}/node-{node}", identity, False, there)


def removed(node: int, machine: str, places: Mapping[int, str] | None = None) -> NodeDirectory:
    return found(node, machine, places, voters=(), removed=True)


def homes_of(monkeypatch: pytest.MonkeyPatch, **machines: list[NodeDirectory]) -> StartPlan:
    """Return which node starts where, given what is on these machines."""
    there = [Machine(at(name), f"ip-{name}", name, {MACHINE_LABEL: name}, (f"id-{name}",)) for name in machines]
    answers = {at(name): Answer(directories, Ground()) for name, directories in machines.items()}
    return decided(monkeypatch, answers, there, "/{machine}", Placement())


def decided(
    monkeypatch: pytest.MonkeyPatch,
    answers: Mapping[Place, Answer],
    machines: list[Machine],
    data_dir: str,
    placement: Placement,
    nodes: int = 3,
    group: str = "g",
) -> StartPlan:
    monkeypatch.setattr(plan, "alive_machines", lambda _: machines)
    monkeypatch.setattr(
        plan,
        "survey",
        lambda _, asked, *__, **___: DiskSurvey({each.place: answers[each.place] for each in asked}, asked),
    )
    monkeypatch.setattr(plan, "session_name", lambda: "session")
    monkeypatch.setattr("rayraft.ray.startup.ephemeral_storage.owns_ray_cluster", lambda: True)
    monkeypatch.setattr("rayraft.ray.startup.ephemeral_storage.autoscaler_status", lambda: AutoscalerStatus(0))
    founding = FoundingClass("C", (), (), "", (3, 10))
    template = NodeSpec(group, 1, "", b"", Settings().replica_config(1), placement=placement, data_dir=data_dir)
    options = StartOptions(template, object, founding, nodes, 0)
    survey = survey_disks(options)
    return plan_start(options, survey, gather_facts(options, survey, StartAttempt()).decide())


def founded(directory: Path, node: int, group: str = "g", **how: Any) -> Identity:
    create_identity(directory, group=group, cluster_id="c", node_id=node, voters=how.pop("voters", FOUNDERS))
    return seal(directory)


class Workers:
    """The workers of one machine with their answers: None hangs, and an exception fails."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *answers: Any) -> None:
        self.answers = list(answers)
        self.tasks: list[Any] = []
        self.cancelled: list[int] = []
        self.up = True
        monkeypatch.setattr(survey_module, "ray", self)
        monkeypatch.setattr(survey_module, "submit_on_machine", self._start)
        monkeypatch.setattr(survey_module, "is_ray_client", lambda: True)

    def _start(self, *_: object) -> int:
        self.tasks.append(self.answers.pop(0) if self.answers else None)
        return len(self.tasks) - 1

    def nodes(self) -> list[dict[str, Any]]:
        return [{"NodeID": "id", "Alive": self.up}]

    def wait(self, tasks: list[int], timeout: float) -> tuple[list[int], list[int]]:
        ready = [task for task in tasks if self.tasks[task] is not None]
        return ready, [task for task in tasks if task not in ready]

    def get(self, task: int) -> Any:
        if isinstance(self.tasks[task], Exception):
            raise self.tasks[task]
        return self.tasks[task]

    def cancel(self, task: int, force: bool) -> None:
        self.cancelled.append(task)


M1 = Machine(at("m1"), "ip", "m1", {}, ("id",))
NOTHING = Answer([], Ground())
