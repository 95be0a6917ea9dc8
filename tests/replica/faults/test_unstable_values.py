"""A value whose own copy hashes differently is not compared, but the rest of the state is."""

from typing import Any

import pytest

import rayraft
from rayraft.formats.stored_names import hashed_name
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.checks.results import ResultChain
from rayraft.machine.hashing.unstable import unstable_classes
from rayraft.machine.wire.requests import STABLE_RESULT_RULES
from rayraft.testing import Sandbox
from tests.replica.faults.test_replayed_digests import (
    OUTSIDE,
    SHAPES,
    Notes,
    full_nodes,
    outside,  # noqa: F401  # a fixture
    restart_and_await_refusal,
    with_logged_digest,
)
from tests.replica.support import compare
from tests.replica.test_agreement import object_of, refusals


class Tree:
    """Its pickle holds its address."""

    def __getstate__(self) -> Any:
        return [id(self)]

    def __setstate__(self, state: Any) -> None:
        pass


class Holder:
    def __init__(self, value: Any) -> None:
        self.value = value

    def __getstate__(self) -> Any:
        return {"value": self.value}


class Forest(Notes):
    def __init__(self) -> None:
        super().__init__()
        self.tree = Holder(Tree())


class Places:
    def __init__(self) -> None:
        self.trees: list[Any] = []

    def index(self, size: int) -> Any:
        from scipy.spatial import KDTree

        self.trees.append(KDTree([(number, number % 7) for number in range(size)]))
        return self.trees[-1]

    @rayraft.query
    def last(self) -> Any:
        return self.trees[-1]


def test_only_the_innermost_class_is_unstable() -> None:
    assert unstable_classes([Holder(1), Holder(Tree())]) == {hashed_name(Tree)}


@SHAPES
def test_equal_states_are_no_divergence(shape: dict[str, Any]) -> None:
    group = with_logged_digest(Forest, **shape)
    for notes in range(2, 4):
        group.call("note")
        compare(group)
        group.rest()
        assert not any(group[node].counters.rebuilt for node in full_nodes(group))
        group.restart_all()
        assert group.state() == ["first"] * (notes + 1)
    assert not refusals(group)


def test_node_that_differs_elsewhere_is_rebuilt() -> None:
    group = with_logged_digest(Forest)
    follower = group.followers()[0]
    object_of(follower).extra = 1
    compare(group)
    group.until(lambda: follower.counters.rebuilt == 1)
    assert not hasattr(object_of(follower), "extra")


def test_replay_that_differs_elsewhere_is_refused() -> None:
    group = with_logged_digest(Forest)
    for replica in group.replicas.values():  # the first snapshots are older than the search for unstable classes
        replica.snapshots.compaction.request_snapshot()
    group.rest(1.0)
    group.call("note")
    compare(group)
    group.rest()
    OUTSIDE["value"] = "second"
    assert "leaves another state" in restart_and_await_refusal(group)


@pytest.mark.long
@pytest.mark.parametrize("rules", [STABLE_RESULT_RULES - 1, STABLE_RESULT_RULES])
def test_equal_results_differ_only_in_an_older_entry(rules: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", rules)
    monkeypatch.setattr(APPLY_CONTEXT, "hashes_linearly", True)
    chain, places, digests = ResultChain(), Places(), []
    for other in (0, 0, 1):
        chain.hash_object([places.index(100), other])
        digests.append(chain._object_bytes)
    assert len(set(digests)) == (3 if rules < STABLE_RESULT_RULES else 2)


@pytest.mark.long
def test_users_tests_accept_a_tree_of_scipy() -> None:
    rayraft.check_determinism(Places, [("index", (2,)), ("index", (100,)), ("last", ())])
    with Sandbox() as sandbox:
        places = sandbox.start(Places)
        for size in (2, 100, 200):
            places.index(size)
            assert places.last().n == size
            sandbox.restart()
