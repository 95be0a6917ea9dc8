"""The names by which a group's actors are found. Ray's head is replaced by a list of names."""

from __future__ import annotations

from itertools import islice
from types import SimpleNamespace
from typing import Any

import pytest
import ray

from rayraft.errors import NoSuchGroup
from rayraft.ray import names
from rayraft.ray.names import NAMESPACE, backoff_delays, find_nodes


@pytest.fixture
def head(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """``listed`` has the names in the head's list, ``gone`` those whose actors have ended since."""
    head = SimpleNamespace(listed=[], gone=set())

    def list_named_actors(all_namespaces: bool) -> list[dict[str, str]]:
        return [{"namespace": NAMESPACE, "name": name} for name in head.listed]

    def get_actor(name: str, namespace: str) -> Any:
        if name in head.gone:
            raise ValueError(f"Failed to look up actor with name {name!r}")
        return name

    monkeypatch.setattr(ray.util, "list_named_actors", list_named_actors)
    monkeypatch.setattr(names.ray, "get_actor", get_actor)
    return head


def test_the_head_is_asked_less_and_less_and_never_by_all_at_once() -> None:
    waits = [list(islice(backoff_delays(0.05, 2.0), 12)) for _ in range(20)]
    for each in waits:
        assert all(
            most / 2 <= pause <= most for pause, most in zip(each, [0.05, 0.1, 0.2, 0.4, 0.8, 1.6], strict=False)
        )
        assert all(1.0 <= pause <= 2.0 for pause in each[6:])
    assert len({each[-1] for each in waits}) > 1


def test_a_node_that_ends_while_the_group_is_looked_up_is_left_out(head: SimpleNamespace) -> None:
    head.listed = ["bank:1", "bank:2", "bank:4", "bank:supervisor", "other:1"]
    head.gone = {"bank:4"}
    assert find_nodes("bank") == {1: "bank:1", 2: "bank:2"}


def test_a_group_that_ends_while_it_is_looked_up_is_no_group(head: SimpleNamespace) -> None:
    head.listed = ["bank:1", "other:1"]
    head.gone = {"bank:1"}
    with pytest.raises(NoSuchGroup, match=r"no group 'bank' is running .*\(running: other\)"):
        find_nodes("bank")
