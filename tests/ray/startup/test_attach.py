"""Which sizes `start` accepts for a running group that has grown."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from rayraft.errors import GroupExists
from rayraft.ray.startup import attach
from tests.machine.support import Journal


def check(monkeypatch: pytest.MonkeyPatch, nodes: int, initial_voters: set[int]) -> None:
    monkeypatch.setattr(attach, "initial_voters", lambda reports: initial_voters)
    monkeypatch.setattr(attach, "newest_class_report", lambda reports: SimpleNamespace(machine="Journal"))
    cluster = SimpleNamespace(name="kv", nodes=[1, 2, 3])
    description = SimpleNamespace(name="Journal")
    options = SimpleNamespace(nodes=nodes, data_dir=Path("data"), cls=Journal, class_description=description)
    attach._check_same_group(cluster, {}, options)


def test_only_the_initial_and_the_current_size_are_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    for nodes in (1, 3):
        check(monkeypatch, nodes, {1})
    with pytest.raises(GroupExists, match="already running with 3 nodes, not 5"):
        check(monkeypatch, 5, {1})


def test_initial_size_is_accepted_while_no_node_that_knows_it_responds(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(GroupExists):
        check(monkeypatch, 1, {1, 2, 3})
    check(monkeypatch, 1, set())
