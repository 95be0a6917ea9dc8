"""A value is the same on every path that copies it."""

import json
import pickle
import threading
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

import rayraft
from rayraft.cli.pickle_preview import outline, preview
from rayraft.errors import CommandFailed, UnreadableException
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.calls import Raised
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling.argument_pickler import pickle_sealed
from rayraft.machine.pickling.arguments import pickle_value
from rayraft.machine.sealed import Sealed, same
from rayraft.machine.wire.requests import SHARED_REDUCER_RULES
from rayraft.testing import Sandbox
from tests.machine.pickling.test_fallback import VALUES, Declined, Frozen, Options, Recent, Tags
from tests.machine.shards import Shards, use_hash_slots
from tests.machine.support import ask, restored, run, saved

pytestmark = pytest.mark.usefixtures("latest_rules")


class History(Counter[str]):
    def __init__(self, items: Any = ()) -> None:
        super().__init__(items)
        self.days: dict[str, list[int]] = {}


class Disconnected(Exception):
    pass


def caused(error: BaseException, cause: BaseException) -> BaseException:
    BaseException.__setattr__(error, "__cause__", cause)
    return error


def cache() -> Recent:
    recent = Recent(limit=5)
    recent.update(dict.fromkeys("edcba", 1))
    return recent


def history() -> History:
    counts = History("aab")
    counts.days["a"] = [1, 2]
    return counts


def closures() -> tuple[Callable[[], None], Callable[[], int]]:
    count = 0

    def add() -> None:
        nonlocal count
        count += 1

    return add, lambda: count


AWKWARD: dict[str, Callable[[], Any]] = {
    **{kind: VALUES[kind] for kind in ("message", "OSError", "list", "deque", "defaultdict", "set", "frozenset")},
    "LRU cache": cache,
    "Counter": history,
    "namespace": lambda: Options(rate=1),
    "chain": lambda: caused(ValueError("top"), caused(Declined(402, card="x"), KeyError("root"))),
    "frozen with a cause": lambda: caused(Frozen(3), KeyError("root")),
    "own reducer with a cause": lambda: caused(json.JSONDecodeError("bad", "{", 1), KeyError("root")),
    "group": lambda: ExceptionGroup("all", [caused(ValueError("member"), KeyError("root"))]),  # type: ignore[type-var]
    "closures": closures,
}


def describe(value: Any) -> Any:
    if type(value) is tuple:
        add, read = value
        before = read()
        add()
        return read() - before
    if isinstance(value, BaseException):
        members = [*map(describe, getattr(value, "exceptions", ()))]
        return type(value), str(value), vars(value), members, value.__cause__ and describe(value.__cause__)
    return type(value), repr(value), repr(vars(value)), vars(value) is value


@rayraft.by_key("items")
class Shelf:
    def __init__(self) -> None:
        self.items: dict[str, Any] = {}

    @rayraft.command(key="key")
    def put(self, key: str, value: Any) -> None:
        self.items[key] = value

    @rayraft.command(key="key", atomic=True)
    def fail(self, key: str) -> None:
        raise LookupError(self.items.pop(key))

    @rayraft.query(key="key")
    def get(self, key: str) -> Any:
        return self.items[key]


class DiskShelf(Shelf):
    def __init__(self) -> None:
        self.items = rayraft.DiskDict()  # type: ignore[assignment]


def holding(value: Any, cls: type = Shelf) -> ObjectMachine:
    machine = ObjectMachine(cls)
    run(machine, "put", "key", value)
    return machine


def in_exception(value: Any) -> Any:
    with pytest.raises(LookupError) as raised:
        run(holding(value), "fail", "key")
    return raised.value.args[0]


def after_rollback(value: Any) -> Any:
    machine = holding(value)
    with pytest.raises(LookupError):
        run(machine, "fail", "key")
    return ask(machine, "get", "key")


def after_move(value: Any) -> Any:
    shards, keys = Shards(Shelf), "abcdef"
    for key in keys:
        shards.call("put", key, value)
    shards.reshard(2)
    return shards.call("get", next(key for key in keys if shards.owner(key) is shards.machines[1]))


def in_store(value: Any, cls: type[rayraft.KeyValue] = rayraft.KeyValue) -> Any:
    with Sandbox() as sandbox:
        store = sandbox.start(cls)
        store.put("key", value)
        assert store.compare_and_swap("key", store.get("key"), value)
        [(_, scanned)] = store.scan("key")
        assert describe(scanned) == describe(store.get("key"))
        return scanned


def as_job(value: Any) -> Any:
    with Sandbox() as sandbox:
        jobs = rayraft.Queue(sandbox.start(rayraft.Coordinator), "jobs")
        jobs.put(value)
        return jobs.get()


@rayraft.step
def wrap(value: Any) -> Any:
    return [value]


def relay() -> Any:
    return wrap(rayraft.receive())


def in_workflow(value: Any) -> Any:
    with Sandbox() as sandbox:
        flow = rayraft.Flow(sandbox.start(rayraft.Coordinator), "relay", relay).start()
        flow.send(value)
        return flow.result()[0]


PATHS: dict[str, Callable[[Any], Any]] = {
    "argument and result": lambda value: ask(holding(value), "get", "key"),
    "exception": in_exception,
    "snapshot": lambda value: ask(restored(Shelf, saved(holding(value))), "get", "key"),
    "rollback": after_rollback,
    "move": after_move,
    "DiskDict": lambda value: ask(holding(value, DiskShelf), "get", "key"),
    "KeyValue": in_store,
    "DiskKeyValue": lambda value: in_store(value, rayraft.DiskKeyValue),
    "job": as_job,
    "workflow": in_workflow,
}


@pytest.mark.parametrize("kind", AWKWARD)
@pytest.mark.parametrize("path", PATHS)
def test_value_is_unchanged(path: str, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    use_hash_slots(monkeypatch, 16)
    assert describe(PATHS[path](AWKWARD[kind]())) == describe(AWKWARD[kind]())


@pytest.mark.parametrize("kind", [kind for kind in AWKWARD if kind != "closures"])
def test_stored_value_compares_and_loads_as_the_plain_pickle_of_earlier_versions(kind: str) -> None:
    plain, sealed = pickle.dumps(AWKWARD[kind](), 5), Sealed(pickle_sealed({}, AWKWARD[kind]()))
    assert sealed.data.startswith(plain)
    assert same(Sealed(plain), sealed)
    assert same(sealed, Sealed(plain))
    assert b"rayraft" not in sealed.for_reader()


def test_stored_values_with_other_items_differ() -> None:
    assert not same(*(Sealed(pickle_sealed({}, Tags("ann", [item]))) for item in (1, 2)))


def test_ordinary_value_is_stored_once() -> None:
    value = [Counter("aab"), ValueError("alone")]
    assert pickle_sealed({}, value) == pickle.dumps(value, 5)


@pytest.mark.parametrize("kind", ["list", "defaultdict", "set", "frozenset", "LRU cache", "chain"])
def test_preview_of_a_job_is_that_of_its_plain_pickle(kind: str) -> None:
    value = AWKWARD[kind]()
    shown, plain = (preview(outline(dumps(value)), 200) for dumps in (pickle_value, pickle.dumps))
    assert shown == plain.replace("Tags([1, 2]", "Tags({1, 2}")


COPIES = [lambda error: Raised.of(error).error(), lambda error: pickle.loads(pickle_value(error))]


@pytest.mark.parametrize("copy", COPIES)
def test_cause_that_cannot_be_pickled_is_described(copy: Callable[[Any], Any]) -> None:
    cause = Disconnected("reset")
    vars(cause).update(connection=threading.Lock())
    error = copy(caused(ValueError("top"), cause))
    assert (type(error), type(error.__cause__)) == (ValueError, CommandFailed)
    assert str(error.__cause__) == "Disconnected: reset"


@pytest.mark.parametrize("copy", COPIES)
def test_cycle_of_causes_is_copied(copy: Callable[[Any], Any]) -> None:
    error = ValueError("top")
    assert str(copy(caused(error, caused(KeyError("below"), error))).__cause__.__cause__) == "top"


def test_caller_that_lacks_the_class_of_a_cause_gets_the_error(monkeypatch: pytest.MonkeyPatch) -> None:
    raised = Raised.of(caused(ValueError("top"), Disconnected("reset")))
    monkeypatch.delitem(globals(), "Disconnected")
    error = raised.error()
    assert (type(error), type(error.__cause__)) == (ValueError, UnreadableException)
    assert repr(pickle.loads(raised.pickled)) == "ValueError('top')"  # as a client of 3.0 loads it


def restarted(machine: ObjectMachine) -> ObjectMachine:
    return restored(Shelf, saved(machine))


def rolled_back(machine: ObjectMachine) -> ObjectMachine:
    with pytest.raises(LookupError):
        run(machine, "fail", "key")
    return machine


def reloaded(error: BaseException, reload: Callable[[ObjectMachine], ObjectMachine] = restarted) -> Any:
    """Copy an error as a part of the state, without passing it in a call."""
    machine = ObjectMachine(Shelf)
    machine.instance.obj.items["key"] = error
    return reload(machine).instance.obj.items["key"]


@pytest.mark.parametrize("reload", [restarted, rolled_back])
@pytest.mark.parametrize("kind", ["message", "OSError", "chain", "frozen with a cause", "own reducer with a cause"])
@pytest.mark.parametrize("is_suppressed", [False, True])
def test_state_keeps_the_context_of_an_error(reload: Any, kind: str, is_suppressed: bool) -> None:
    error = AWKWARD[kind]()
    BaseException.__setattr__(error, "__context__", error.__cause__ or Declined(402, card="x"))
    if is_suppressed:
        BaseException.__setattr__(error, "__suppress_context__", True)
    copy = reloaded(error, reload)
    assert [*map(describe, (copy, copy.__context__))] == [*map(describe, (error, error.__context__))]
    assert copy.__suppress_context__ == error.__suppress_context__
    assert (copy.__context__ is copy.__cause__) == (error.__context__ is error.__cause__)


def test_context_that_cannot_be_pickled_is_described_and_is_never_sent() -> None:
    error = ValueError("top")
    error.__context__ = Disconnected("reset")
    vars(error.__context__).update(rows=(row for row in ()))
    assert repr(reloaded(error).__context__) == repr(CommandFailed("Disconnected: reset"))
    assert pickle.loads(pickle_value(error)).__context__ is None


@pytest.mark.parametrize("path", ["rollback", "DiskDict"])
def test_command_in_an_older_log_drops_a_cause(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", SHARED_REDUCER_RULES - 1)
    assert PATHS[path](AWKWARD["chain"]()).__cause__ is None
