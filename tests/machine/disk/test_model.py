"""Replicas with DiskDicts run random programs, and must agree with each other and with plain dicts."""

import copy
import pickle
import random
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import rayraft
from rayraft import DiskDict
from rayraft.errors import DiskFailed, StorageError
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.checks.query_check import QueryWrites
from rayraft.machine.disk import references, rows, tables, values
from rayraft.machine.disk.rows import RowStore
from rayraft.machine.disk.tables import StoredTable
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.wire.requests import pack_calls
from rayraft.storage.state.state_db import StateDatabase
from tests.machine.disk.support import FlakyEngine, on_engine, restarted
from tests.machine.support import ask, run, saved
from tests.planted import Plant, caught_by
from tests.seeded import run_each
from tests.soak import Seeds

KEYS = [None, -1, 0, 2.5, 3, b"", b"\0", "", "a", "a\0", "b", (), (1, "a"), (1, "a", None)]  # in key order
Operation = tuple[str, int, Any, Any, Any]  # name, which dictionary, two keys, a value


class SortedModel(dict[Any, Any]):
    """A dict with the order and the extra methods of a DiskDict."""

    def __iter__(self) -> Iterator[Any]:
        return self.irange()

    def __reversed__(self) -> Iterator[Any]:
        return self.irange(reverse=True)

    def irange(self, low: Any = None, high: Any = None, inclusive: Any = (True, True), reverse: bool = False) -> Any:
        start = 0 if low is None else KEYS.index(low) + (not inclusive[0])
        keys = KEYS[start : None if high is None else KEYS.index(high) + inclusive[1]]
        return (key for key in (keys[::-1] if reverse else keys) if key in self)

    def items(self) -> Any:
        return ((key, self[key]) for key in self)

    def values(self) -> Any:
        return (self[key] for key in self)

    def popitem(self, last: bool = True) -> tuple[Any, Any]:
        for key in self.irange(reverse=last):
            return key, self.pop(key)
        raise KeyError


def touch(value: Any) -> None:
    if isinstance(value, list):
        value.append(len(value))
    elif isinstance(value, dict):
        touch(value["inner"])


def perform(dicts: list[Any], name: str, which: int, key: Any, other: Any, value: Any) -> Any:
    d = dicts[which]
    match name:
        case "set":
            d[key] = value
        case "set, then change":
            d[key] = value
            touch(value)
        case "share":
            d[key] = dicts[1 - which][other] = value
            touch(d[key])
        case "update":
            d.update({key: value, other: [0], KEYS[which]: which})
        case "change":
            touch(d[key])
        case "hold a part":
            inner = d.setdefault(key, {"inner": []})
            inner = inner["inner"] if isinstance(inner, dict) else inner
            list(d.values())
            touch(inner)
        case "setdefault":
            touch(d.setdefault(key, []))
        case "change values":
            for each in d.values():
                touch(each)
        case "rewrite items":
            for each, old in d.items():
                d[each] = value if isinstance(old, int) else old
        case "move":
            dicts[1 - which][other] = d.pop(key)
        case "del":
            del d[key]
        case "pop first" | "pop last":
            return d.popitem(name == "pop last")
        case "edit while ranging":
            for each in d.irange(key):
                d[other] = 1
                d.pop(each)
        case "clear":
            d.clear()
        case "replace":
            dicts[which] = type(d)({key: value})
        case "copy":
            dicts[which] = type(d)(dicts[1 - which].items())
        case "copy, then change":
            dicts[which] = type(d)(dicts[1 - which].items())
            dicts[which][other] = value
            for each in dicts[which].values():
                touch(each)
        case "merge":
            d.update(dicts[1 - which].items())
        case "raise":
            raise ValueError("in the middle")
        case "range":
            return [list(d.irange(key, other, (bool(which), not which), reverse)) for reverse in (False, True)]
        case "read":
            return d.get(key, "missing"), other in d, len(d), list(reversed(d))
    return None


NAMES = (
    *("set", "set", "set, then change", "share", "update", "update", "change", "hold a part", "setdefault"),
    *("change values", "rewrite items", "move", "del", "pop first", "pop last", "edit while ranging", "clear"),
    *("replace", "copy", "copy, then change", "merge", "raise", "range", "read"),
)


class Interpreter:
    def __init__(self, kind: type = DiskDict) -> None:
        self.dicts = [kind(), kind()]

    @rayraft.command
    def plain(self, program: list[Operation]) -> list[Any]:
        return [copy.deepcopy(perform(self.dicts, *operation)) for operation in program]

    @rayraft.command(atomic=True)
    def atomic(self, program: list[Operation]) -> list[Any]:
        return self.plain(program)

    @rayraft.command
    def later(self, program: list[Operation]) -> None:
        rayraft.after(1, self.plain, program)

    @rayraft.command
    def stubborn(self, program: list[Operation]) -> None:
        for operation in program:
            try:  # noqa: SIM105
                perform(self.dicts, *operation)
            except BaseException:
                pass

    @rayraft.query
    def in_query(self, program: list[Operation]) -> None:
        self.stubborn(program)

    @rayraft.query
    def content(self) -> list[Any]:
        return [(len(d), list(d.items())) for d in self.dicts]


def query_and_forget(machine: ObjectMachine, packet: bytes) -> None:
    """Run a query that may write, and let its next call run as a query again."""
    with suppress(QueryWrites):
        machine.query(packet)
    machine.query_check.found.clear()
    machine.query_check.is_dirty = False


def random_program(dice: random.Random) -> list[Operation]:
    def value() -> Any:
        return dice.choice([1, None, "text", b"x" * 600, [], [1], {"inner": [], "set": {"a", "b"}}, (1, 2)])

    return [
        (dice.choice(NAMES), dice.randrange(2), dice.choice(KEYS), dice.choice(KEYS), value())
        for _ in range(dice.randint(1, 5))
    ]


def outcome(work: Callable[..., Any], *args: Any) -> Any:
    try:
        return work(*args)
    except (KeyError, ValueError) as error:
        return type(error)


def run_on_model(model: Interpreter, method: str, program: list[Operation]) -> Any:
    """Run a command on plain dicts. Afterward, as documented, no two rows share a value."""
    before = copy.deepcopy(model.dicts)
    result = outcome(model.plain, [copy.deepcopy(operation) for operation in program])
    kept = before if method == "atomic" and isinstance(result, type) else model.dicts
    model.dicts = [SortedModel({key: copy.deepcopy(value) for key, value in d.items()}) for d in kept]
    return result


def check_history(seed: int, new_engine: Callable[[], Any]) -> None:
    """One replica applies calls one by one and restarts at random. The other applies packets and never restarts."""
    dice, model = random.Random(seed), Interpreter(SortedModel)
    restarting, steady = ObjectMachine(Interpreter), ObjectMachine(Interpreter)
    restarting.rows.engine, steady.rows.engine = new_engine(), FlakyEngine(seed)
    for _ in range(12):
        calls = [(dice.choice(("plain", "atomic")), random_program(dice)) for _ in range(dice.randint(1, 3))]
        expected = [run_on_model(model, *call) for call in calls]
        assert [outcome(run, restarting, *call) for call in calls] == expected
        results = steady.apply(pack_calls([encode_call(method, (program,), {}) for method, program in calls]))
        assert [outcome(unwrap_result, result) for result in decode_results(results)] == expected
        program, event = random_program(dice), dice.randrange(5)
        if event == 0:
            run_on_model(model, "plain", program)
            for machine in (restarting, steady):
                run(machine, "later", program)
                machine.apply(pack_calls([machine.timer_calls.encode(max(machine.services.timers.pending_calls))]))
        elif event == 1:  # replacing an item of a list is a mutation of the object, not of the rows
            operations = [each for each in program if each[0] not in ("replace", "copy", "copy, then change")]
            query_and_forget(restarting, pack_calls([encode_call("in_query", (operations,), {})]))
        elif event == 2:
            restarting = restarted(restarting, Interpreter)
        for machine in (restarting, steady):
            assert ask(machine, "content") == model.content()
            machine.rows.check()
        assert restarting.digest() == steady.digest()
    in_memory = [DiskDict(d.items()) for d in model.dicts]
    assert [d.__rayraft_digest__() for d in in_memory] == [d.__rayraft_digest__() for d in steady._object.dicts]


@pytest.fixture(autouse=True)
def tiny_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rows, "FLUSH_BYTES", 500)
    monkeypatch.setattr(rows, "MAX_OPEN_BYTES", 300)
    monkeypatch.setattr(APPLY_CONTEXT, "time", 0)


SEEDS = st.integers(0, 1 << 32)
SEEDED = settings(max_examples=15, deadline=None, derandomize=True)


@SEEDED
@given(SEEDS)
def test_disk_dict_matches_a_dict_model_without_a_storage_engine(seed: int) -> None:
    check_history(seed, lambda: None)


@pytest.mark.long
def test_disk_dict_matches_a_dict_model_with_a_busy_storage_engine(seeds: Seeds) -> None:
    run_each(lambda seed: check_history(seed, lambda: FlakyEngine(seed + 1)), seeds(15, soak=200))


def test_disk_dict_matches_a_dict_model_on_rocksdb(tmp_path: Path) -> None:
    database = StateDatabase(tmp_path)
    try:
        for seed in range(8):
            database.reset(None, ())
            check_history(seed, lambda: database)
            assert database.has_files
    finally:
        database.close()


@SEEDED
@given(SEEDS)
def test_standalone_disk_dict_matches_a_dict_model(seed: int) -> None:
    dice, model, standalone = random.Random(seed), Interpreter(SortedModel), Interpreter()
    for _ in range(30):
        program = pickle.dumps(random_program(dice))
        assert outcome(standalone.plain, pickle.loads(program)) == outcome(model.plain, pickle.loads(program))
        assert standalone.content() == model.content()


def check_faults(seed: int) -> None:
    dice, engine = random.Random(seed), FlakyEngine(seed)
    machine = on_engine(Interpreter, engine=engine)
    engine.operations_left = dice.randrange(60)
    while True:
        method = dice.choice(("plain", "atomic", "stubborn", "in_query"))
        packet = pack_calls([encode_call(method, (random_program(dice),), {})])
        try:
            query_and_forget(machine, packet) if method == "in_query" else machine.apply(packet)
        except DiskFailed:
            break
        assert engine.operations_left >= 0, "a result has left the node after a fault"
    for later in (machine.digest, lambda: saved(machine), lambda: run(machine, "plain", [])):
        with pytest.raises(DiskFailed):
            later()


def test_disk_fault_is_never_returned_as_a_call_result() -> None:
    for seed in range(40):
        check_faults(seed)


def test_batched_lookup_in_a_corrupt_file_raises_a_storage_error(tmp_path: Path) -> None:
    """A batched lookup must not mistake an unreadable row for a missing one."""
    database, dice = StateDatabase(tmp_path), random.Random(0)
    try:
        machine = on_engine(rayraft.DiskKeyValue, engine=database)
        items = {str(number): dice.randbytes(1000) for number in range(50)}
        run(machine, "put_many", items)
        database._source.flush()
        (blob,) = tmp_path.rglob("*.blob")
        with blob.open("r+b") as file:
            file.seek(20_000)
            file.write(bytes(2000))
        with pytest.raises(StorageError):
            run(machine, "put_many", items)
        assert machine.rows.fault is not None
    finally:
        database.close()


def test_disk_fault_check_detects_a_planted_swallowed_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RowStore, "record_fault", lambda self, error: rows.RowFault())
    with pytest.raises((AssertionError, rows.RowFault)):
        test_disk_fault_is_never_returned_as_a_call_result()


@pytest.mark.parametrize("name", ["set", "update", "del", "pop first", "clear", "move"])
def test_query_that_writes_to_a_disk_dict_is_sent_back_without_effect(name: str) -> None:
    class Careless(Interpreter):
        @rayraft.query
        def write(self) -> None:
            perform(self.dicts, name, 0, "a", "b", 1)

    machine = ObjectMachine(Careless)
    run(machine, "plain", [("set", 0, "a", None, [])])
    with pytest.raises(QueryWrites):
        ask(machine, "write")
    assert ask(machine, "content") == [(1, [("a", [])]), (0, [])]


def keep_no_undo(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RowStore, "_undo", property(lambda self: None, lambda self, undo: None), raising=False)


def snapshot_without_buffer(patch: pytest.MonkeyPatch) -> None:
    save = RowStore.saved
    patch.setattr(RowStore, "saved", lambda self: save(self)._replace(buffer={}))


BUGS: dict[str, Plant] = {
    "changes in place are lost": lambda patch: patch.setattr(StoredTable, "_store_changes", lambda *_, **__: None),
    "changes after assignment are lost": lambda patch: patch.setattr(StoredTable, "_store_new", lambda *_: None),
    "a value is let go while a part is held": lambda patch: patch.setattr(
        references.gc, "get_referents", lambda *_: []
    ),
    "released rows stop sharing their object": lambda patch: patch.setattr(rows._Links, "add", lambda *_: None),
    "a rollback keeps the rows": keep_no_undo,
    "a snapshot omits the buffer": snapshot_without_buffer,
    "a used table is dropped": lambda patch: patch.setattr(RowStore, "add_table_user", lambda *_: None),
    "the digest depends on history": lambda patch: patch.setattr(tables, "record_hash", lambda record: 1),
    "the digest depends on the node": lambda patch: patch.setattr(
        values, "content_digest", lambda _: random.randbytes(9)
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("bug", BUGS)
@pytest.mark.release
def test_disk_dict_model_detects_a_planted_bug(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def check() -> None:
        for seed in range(100):
            check_history(seed, FlakyEngine)

    BUGS[bug](monkeypatch)
    caught_by(check)
