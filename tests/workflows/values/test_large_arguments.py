"""A large argument of built-in values is hashed and tracked in bulk, and replays like any other."""

# ruff: noqa: F811
import copy
import pickle
import reprlib
from collections.abc import Callable
from datetime import date
from types import SimpleNamespace
from typing import Any

import pytest

import rayraft
from rayraft import Flow, FlowStopped
from rayraft.workflows.engine import history
from rayraft.workflows.values import call_identity, mutations, snapshots
from rayraft.workflows.values.call_identity import call_hash, format_call
from rayraft.workflows.values.classes import Classes
from rayraft.workflows.values.mutations import ArgumentMutationTracker
from tests.workflows.support import anew, coord, crash, do, kept, log  # noqa: F401


def records() -> list[Any]:
    return [{"n": n % 2, "tags": [], "at": ([n], "x"), (0, "key"): 1.5} for n in range(snapshots.MIN_TREE_LENGTH)]


def inputs() -> tuple[Any, Any]:
    """Return an argument and a ``self`` that share objects, some of which are found before their tree is."""
    rows, own = records(), records()
    owner = SimpleNamespace(first=own[0], own=own, borrowed=rows[5], both=rows + own, day=[date.min] * 100)
    return {"early": rows[1], "rows": rows, "late": [rows[2]["tags"]], "other": bytearray()}, owner


STEPS: dict[str, Callable[[Any, Any], Any]] = {
    "reads": lambda rows, self: len(rows),
    "copies": lambda rows, self: copy.deepcopy(rows),
    "returns all": lambda rows, self: rows,
    "returns a part": lambda rows, self: rows[3]["at"][0],
    "returns a shared part": lambda rows, self: [rows[1]["tags"], rows[2]["tags"], self.borrowed],
    "returns a part in an object": lambda rows, self: SimpleNamespace(row=rows[3]),
    "returns the same parts": lambda rows, self: rows[::-1],
    "returns shallow copies": lambda rows, self: [{**row} for row in rows],
    "returns a part of self": lambda rows, self: self.own[3]["tags"],
    "returns a tuple of self": lambda rows, self: self.own[3]["at"],
    "returns parts of self": lambda rows, self: [self.own[3], self.first],
    "pops": lambda rows, self: rows.pop(3),
    "sorts": lambda rows, self: rows.sort(key=lambda row: row["n"]),
    "changes a type": lambda rows, self: rows[3].update(n=True),
    "changes a shared part": lambda rows, self: rows[1]["tags"].append(rows[1].pop("n")),
    "changes inside a tuple": lambda rows, self: rows[3]["at"][0].append(rows),
    "changes self": lambda rows, self: self.own[3]["tags"].append(rows[4]),
    "changes dates": lambda rows, self: self.day.append(date.max),
    "reorders keys": lambda rows, self: rows[3].update(n=rows[3].pop("n")),
    "renames a key": lambda rows, self: rows[3].update(other=rows[3].pop((0, "key"))),
    "moves an item": lambda rows, self: rows[4]["at"][0].insert(0, rows[3]["at"][0].pop()),
    "shares an equal object": lambda rows, self: rows[3].update(tags=rows[4]["tags"]),
    "keeps a part": lambda rows, self: setattr(self, "last", rows[-1]),
}


def shape(value: Any, seen: dict[int, int]) -> Any:
    """Describe a value's types, order and shared mutable objects."""
    if type(value) is SimpleNamespace:
        value = vars(value)
    if type(value) is tuple:
        return tuple(shape(each, seen) for each in value)
    if type(value) not in (list, dict):
        return repr(value)
    if id(value) in seen:
        return seen[id(value)]
    seen[id(value)] = len(seen)
    return [shape(each, seen) for each in (value.items() if type(value) is dict else value)]


def execute_and_replay(step: Callable[[Any, Any], Any]) -> tuple[Any, Any]:
    argument, owner = inputs()
    tracker = ArgumentMutationTracker([argument], [argument, owner], set(), snapshots=True)
    result = step(argument["rows"], owner)
    data, refers_to_inputs = tracker.dumps(Classes(), result, tracker.changes())
    executed = shape((argument, owner, result), {})
    argument, owner = inputs()
    tracker = ArgumentMutationTracker([argument], [argument, owner], set(), snapshots=False)
    result = tracker.replay(Classes(), data, concurrent=False) if refers_to_inputs else pickle.loads(data)
    return executed, shape((argument, owner, result), {})


@pytest.mark.parametrize("name", STEPS)
def test_a_replay_repeats_what_a_step_did_to_a_large_argument(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    executed, replayed = execute_and_replay(STEPS[name])
    assert replayed == executed or name == "returns parts of self"  # the hash does not verify those, so they are copied
    monkeypatch.setattr(snapshots, "plain_tree", lambda *_, **__: None)
    assert replayed == execute_and_replay(STEPS[name])[1]


def test_a_step_that_only_reads_records_never_visits_them_singly(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "_places", "diff_content", "_AliasPickler":
        monkeypatch.setattr(mutations, name, None)
    rows = records()
    tracker = ArgumentMutationTracker([rows], [rows], set(), snapshots=True)
    assert tracker.changes() == []
    data, refers_to_inputs = tracker.dumps(Classes(), copy.deepcopy(rows), [])
    assert (pickle.loads(data), refers_to_inputs) == (rows, False)
    assert id(rows[3]["tags"]) in tracker.object_ids


# --- hashes -----------------------------------------------------------------------------------------------------------


def tree_hash(value: Any) -> str:
    return call_hash("step", (value,), {}, plain_trees=True).hash.hex()


def test_the_hash_of_a_tree_never_changes() -> None:
    assert tree_hash([{"a": (1, -0.0, None), 2: [b"b", "é\ud800", True, 1 << 70]}]) == "404ede4cff6f24e0"


def test_the_hash_of_a_tree_depends_only_on_its_types_values_and_order() -> None:
    row = {"name": "a b"}
    assert tree_hash([row, row]) == tree_hash([{"name": "a b"}, {"".join("name"): " ".join("ab")}])
    values = [1], [True], [1.0], (1,), ["1"], [b"1"], [[1]], {1: 1, 2: 2}, {2: 2, 1: 1}
    assert len({*map(tree_hash, values)}) == len(values)


def test_a_tree_that_repeats_long_strings_is_hashed_without_a_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_identity, "_MAX_TREE_LENGTH", 1000)
    monkeypatch.setattr(call_identity, "plain_bytes", None)
    value = [{"text": "x" * 100}] * 10
    assert tree_hash(value) == call_hash("step", (value,), {}).hash.hex()


@rayraft.step
def tag(rows: list[Any]) -> Any:
    rows[3]["tags"].append(log.do("tag"))
    return rows[3]


SOURCE = {"first": 0}


def tag_and_end() -> Any:
    rows = records()
    rows[0]["n"] = SOURCE["first"]
    row = tag(rows)
    do("end")
    return row is rows[3], row["tags"]


def test_a_replay_notices_another_record_in_a_large_argument(coord: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    crash(run := Flow(coord, "run", tag_and_end), "end")
    with monkeypatch.context() as patch:
        patch.setitem(SOURCE, "first", False)
        with pytest.raises(FlowStopped, match="tag"):
            run.result()


@pytest.mark.parametrize("is_older", [False, True])
def test_a_history_keeps_the_hashes_that_it_began_with(coord: Any, is_older: bool, monkeypatch: Any) -> None:
    with monkeypatch.context() as patch:
        if is_older:
            patch.setattr(history, "FLAG_PLAIN_TREES", 0)
            patch.setattr(call_identity, "_fits_plain_bytes", lambda value: False)
        crash(run := Flow(coord, "run", tag_and_end), "end")
    assert run.result() == (True, ["tag"])
    assert log == ["tag", "end"]


@pytest.mark.parametrize("kind", [bytes, bytearray])
@pytest.mark.parametrize("size", [0, 30, 81, 5000])
def test_long_bytes_are_shown_by_their_ends(kind: type, size: int) -> None:
    value, expected = kind(65 + n % 26 for n in range(size)), reprlib.Repr()
    expected.maxother = 40
    assert format_call("f", (value, [value]), {}) == f"f({expected.repr(value)}, {expected.repr([value])})"
