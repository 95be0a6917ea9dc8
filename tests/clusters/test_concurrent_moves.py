"""Interleaving whole moves from several supervisors' plans keeps a group's members on separate machines."""

from collections.abc import Callable
from functools import partial
from itertools import permutations
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.ray.admin import relocation
from rayraft.ray.admin.actors import spec_from_template
from tests.clusters.support import machine, record
from tests.ray.machines.survey_support import at


class FakeRay:
    """The record and the actors of a group that starts on the machines a, b and c."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.record = record(dict(enumerate("abc", 1)))
        self.actors = {node: object() for node in self.record.places}
        patch.setattr(relocation, "list_groups", lambda: {"g"})
        patch.setattr(relocation, "find_nodes", lambda *_: self.actors)
        patch.setattr(relocation, "alive_machines", lambda _: [*map(machine, "xyz")])
        patch.setattr(relocation, "find_record", lambda _: self.record)
        patch.setattr(relocation, "save_record", partial(setattr, self, "record"))
        patch.setattr(relocation, "in_group_environment", lambda *_, **__: {("g", n): object() for n in self.actors})

    def plan(self, targets: str, reported: str = "abc") -> list[Callable[[], None]]:
        seen, group = dict(self.actors), record(dict(enumerate(reported, 1)))
        cluster: Any = SimpleNamespace(nodes=seen, actor=seen.get, admit=self.actors.__setitem__)
        moves = {
            node: spec_from_template(group.template, node, at(name))
            for node, name in enumerate(targets, 1)
            if at(name) != group.places[node]
        }
        expected = relocation.expected_locations(self.record, moves)
        return [partial(relocation.relocate, cluster, group, spec, expected) for spec in moves.values()]

    def homes(self) -> str:
        return "".join(map(str, self.record.places.values()))


@pytest.mark.parametrize("other", ["xyz", "zyx", "yzx"])
def test_one_of_two_plans_wins_in_every_interleaving(other: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for order in sorted(set(permutations([0, 1] * 3))):
        ray = FakeRay(monkeypatch)
        plans = ray.plan("xyz"), ray.plan(other)
        for turn in order:
            plans[turn].pop(0)()
        assert ray.homes() in ("xyz", other), order


def test_nodes_can_swap_machines(monkeypatch: pytest.MonkeyPatch) -> None:
    ray = FakeRay(monkeypatch)
    for move in ray.plan("bac"):
        move()
    assert ray.homes() == "bac"


def test_record_that_lags_behind_the_reports_blocks_no_move(monkeypatch: pytest.MonkeyPatch) -> None:
    ray = FakeRay(monkeypatch)
    (move,) = ray.plan("xac", reported="xbc")
    move()
    assert ray.record.places[2] == at("a")
