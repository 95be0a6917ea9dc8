"""Digests of values whose objects are reachable by many paths."""

import pickle
import random
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest

from rayraft.machine.hashing import digest, graph
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.pickling.recursion import dumps
from tests.machine import gallery
from tests.machine.support import large_values


class Item:
    __module__ = "tests.machine.test_digest_graph"  # the recorded digests contain this name

    visits = 0

    def __init__(self, name: Any) -> None:
        self.name = name
        self.links: Any = None

    def __getstate__(self) -> dict[str, Any]:
        Item.visits += 1
        assert Item.visits < 100_000, "the digest follows every path"
        return dict(vars(self))


def clique(size: int, container: Callable[[Any], Any] = list) -> list[Item]:
    items = [Item(number) for number in range(size)]
    for item in items:
        item.links = container(other for other in items if other is not item)
    return items


def diamonds(depth: int) -> list[Item]:
    items = [Item(0) for _ in range(depth)]
    for item, below in pairwise(items):
        item.links = below, below
    return items


def linked_list(size: int) -> list[Item]:
    items = [Item(0) for _ in range(size)]
    for number, item in enumerate(items):
        item.links = items[max(number - 1, 0) : number + 2]
    return items


def random_graph(seed: int) -> list[Any]:
    choose = random.Random(seed)
    items = [Item(choose.randrange(2)) for _ in range(choose.randint(1, 5))]
    for item in items:
        links = choose.choices([*items, 1, "a", (2, frozenset({3, ()}))], k=choose.randrange(4))
        item.links = choose.choice([list, tuple, set, lambda links: dict(enumerate(links))])(links)
    return items


@pytest.fixture
def always_graph_digest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(graph, "MAX_TREE_COST", 0)
    monkeypatch.setattr(graph, "MAX_TREE_COST_PER_VALUE", 0)


@pytest.fixture(autouse=True)
def reset_visits() -> None:
    Item.visits = 0


def digest_through_graph(value: Any) -> bytes:
    return digest._GraphWalk(None).graph_of([value]).digest()


@pytest.mark.long
@pytest.mark.parametrize(
    "build",
    [lambda: clique(14), lambda: clique(30, set), lambda: diamonds(200), lambda: linked_list(2_500)],
    ids=["clique", "clique of sets", "diamonds", "doubly linked list"],
)
def test_a_densely_linked_value_is_hashed_without_following_every_path(build: Callable[[], list[Item]]) -> None:
    items = build()
    before = digest_of(items)
    assert digest_of(pickle.loads(dumps(items))) == before
    items[len(items) // 2].name = "changed"
    assert digest_of(items) != before


def test_digest_tells_apart_references_to_different_nodes_of_a_uniform_linked_list(always_graph_digest: None) -> None:
    items = linked_list(200)
    assert digest_through_graph([items[0], items[70]]) != digest_through_graph([items[0], items[71]])


def test_small_object_graphs_keep_the_digests_stored_in_existing_logs() -> None:
    found = [digest_of(value).hex() for value in (clique(6), clique(6, set), diamonds(14), linked_list(60))]
    assert found == [
        "3379f7d8ffb50ed8b6d338b38043372e",
        "ce41b86d85987434828d7eb260a4c7b8",
        "75a360a0a8d7b1df727612149c0272f3",
        "c3ebb23dcc2c930b2dcc1a019d7f6a4e",
    ]


def test_digest_of_a_densely_linked_object_graph_matches_its_recorded_value() -> None:
    assert digest_of(clique(14, set)).hex() == "6ab85f0aea45f328aa76487be798ed63"


@pytest.mark.long
def test_tree_digest_computed_from_the_graph_matches_direct_traversal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(digest, "_MAX_REPEATED_COST", 1 << 60)
    for value in (*gallery.different(), *map(random_graph, range(200)), *large_values()[1:5], [[b"x" * 5000]] * 2):
        assert digest_through_graph(value) == digest_of([value])


def test_object_graph_digest_depends_on_content_and_not_on_object_identity(always_graph_digest: None) -> None:
    for one, other in gallery.twins():
        assert digest_through_graph(one) == digest_through_graph(other)
    states = list(gallery.different())
    assert len(set(map(digest_through_graph, states))) == len(states) - 2, "only the three empty rings unfold alike"
    for seed in range(200):
        shared, copies = [random_graph(seed)] * 3, [random_graph(seed) for _ in range(3)]
        assert digest_through_graph(shared) == digest_through_graph(copies)


def test_choice_of_tree_or_graph_digest_does_not_depend_on_set_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(graph, "MAX_TREE_COST_PER_VALUE", 0)
    for seed in range(100):
        monkeypatch.setattr(graph, "MAX_TREE_COST", 10 * seed)
        copies = [random_graph(seed) for _ in range(4)]
        assert len(set(map(digest_through_graph, copies))) == 1
