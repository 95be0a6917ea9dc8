"""The names by which a group's actors are found. Ray's head is replaced by a list of names."""

from types import SimpleNamespace
from typing import Any

import pytest
import ray

from rayraft.errors import NoSuchGroup
from rayraft.ray.discovery import names
from rayraft.ray.discovery.names import NAMESPACE, find_nodes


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


def test_find_nodes_omits_a_node_that_exits_during_the_lookup(head: SimpleNamespace) -> None:
    head.listed = ["bank:1", "bank:2", "bank:4", "bank:supervisor", "other:1"]
    head.gone = {"bank:4"}
    assert find_nodes("bank") == {1: "bank:1", 2: "bank:2"}


def test_find_nodes_raises_if_the_group_exits_during_the_lookup(head: SimpleNamespace) -> None:
    head.listed = ["bank:1", "other:1"]
    head.gone = {"bank:1"}
    with pytest.raises(NoSuchGroup, match=r"no group 'bank' is running .*\(running: other\)"):
        find_nodes("bank")
