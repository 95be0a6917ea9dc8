"""A user's plain class as a state machine: what is served and refused, and the state after a failed command."""

import io
import pickle
import re
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import msgspec
import pytest

import rayraft
from rayraft.errors import BadCall, BadConfiguration, ClassNotLoadable, CommandFailed
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.api.decorators import RESERVED_METHOD_NAMES, command, marked_methods, query
from rayraft.machine.calls import decode_results, encode_call, encode_tracebacks, unwrap_result
from rayraft.machine.objects import MAX_TRACEBACKS, ObjectMachine
from rayraft.machine.sharding.routes import HASH_SLOT_COUNT
from rayraft.machine.wire.requests import pack_calls
from tests.machine.support import Journal, ask, restored, run, saved


class Ledger:
    def __init__(self, opening: int = 0) -> None:
        self.balance = {"bank": opening}

    @command
    def deposit(self, who: str, amount: int) -> int:
        self.balance[who] = self.balance.get(who, 0) + amount
        return self.balance[who]

    @command(atomic=True)
    def move(self, source: str, target: str, amount: int) -> None:
        self.balance[target] = self.balance.get(target, 0) + amount
        self.balance[source] -= amount
        if self.balance[source] < 0:
            raise ValueError("not enough")

    @command
    def careless_move(self, source: str, target: str, amount: int) -> None:
        self.balance[target] = self.balance.get(target, 0) + amount
        self.balance[source] -= amount  # KeyError comes too late

    @query
    def all(self) -> dict[str, int]:
        return self.balance

    def helper(self) -> None:
        """Has no mark, so nobody may call it from outside."""


# --- what is served ---------------------------------------------------------------------------------------------------


def test_commands_change_the_object_and_queries_read_it() -> None:
    machine = ObjectMachine(Ledger, (5,))
    assert run(machine, "deposit", "ann", amount=3) == 3
    assert ask(machine, "all") == {"bank": 5, "ann": 3}


def test_calling_an_undecorated_method_or_mixing_up_command_and_query_is_rejected() -> None:
    machine = ObjectMachine(Ledger)
    for call, name in ((run, "helper"), (run, "all"), (ask, "deposit"), (run, "__init__"), (run, "nonsense")):
        with pytest.raises(BadCall, match=name):
            call(machine, name)


def test_wrong_arguments_raise_type_error_in_the_caller() -> None:
    with pytest.raises(TypeError, match="amount"):
        run(ObjectMachine(Ledger), "deposit", "ann")


@pytest.mark.parametrize(
    "item", [b"nonsense", b"", pickle.dumps(3), [], [1], [["deposit"]], {"deposit": 1}, None, ["deposit", "ann", "ten"]]
)
def test_malformed_call_fails_without_affecting_the_rest_of_its_batch(
    item: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "leader_validated_calls", False)  # other tests have made nodes in this process
    machine, broken_call = ObjectMachine(Ledger), msgspec.msgpack.encode(item)
    broken, sound = decode_results(machine.apply(pack_calls([broken_call, encode_call("deposit", ("ann", 1), {})])))
    assert unwrap_result(sound) == 1
    with pytest.raises(Exception, match=r".*"):
        unwrap_result(broken)


def test_command_and_query_decorators_are_inherited_by_overrides() -> None:
    class Strict(Ledger):
        def deposit(self, who: str, amount: int) -> int:
            return super().deposit(who, abs(amount))

        def move(self, source: str, target: str, amount: int) -> None:
            super().move(source, target, 2 * amount)

        @query
        def careless_move(self, source: str, target: str, amount: int) -> None:
            """Only looks at it."""

        helper = Ledger.all
        all = None  # type: ignore[assignment]

    machine = ObjectMachine(Strict)
    assert machine.methods == {"deposit": True, "move": True, "careless_move": False, "helper": False}
    assert run(machine, "deposit", "ann", -3) == 3
    with pytest.raises(ValueError, match="not enough"):
        run(machine, "move", "ann", "bank", 2)
    assert ask(machine, "helper") == {"bank": 0, "ann": 3}, "what it had changed was rolled back"


def test_class_with_properties_and_class_or_static_queries_is_accepted() -> None:
    class Shape:
        sides = 4

        def __init__(self) -> None:
            self.size = 1

        @property
        def broken(self) -> int:
            raise RuntimeError("a property is not run when methods are looked up")

        @classmethod
        @query
        def count_sides(cls) -> int:
            return cls.sides

        @staticmethod
        @query
        def unit() -> str:
            return "cm"

        @command
        def grow(self) -> int:
            self.size += 1
            return self.size

    machine = ObjectMachine(Shape)
    assert [run(machine, "grow"), ask(machine, "count_sides"), ask(machine, "unit")] == [2, 4, "cm"]


# --- classes that can not be served -----------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [staticmethod, classmethod, property])
def test_a_command_must_be_a_plain_method(kind: Any) -> None:
    def change(_: Any = None) -> None: ...

    for mark in (command, command(atomic=True), query):
        with pytest.raises(BadConfiguration, match="must be a plain method"):
            mark(kind(change))
    under = type("Under", (Ledger,), {"change": kind(command(change))})
    with pytest.raises(BadConfiguration, match=r"Under\.change must be a plain method"):
        marked_methods(under)
    with pytest.raises(BadConfiguration, match=r"Over\.deposit must be a plain method"):
        marked_methods(type("Over", (Ledger,), {"deposit": kind(change)}))


def test_a_query_must_not_be_a_property() -> None:
    with pytest.raises(BadConfiguration, match=r"Wide\.width must be a plain method"):
        marked_methods(type("Wide", (Ledger,), {"width": property(query(lambda _: 1))}))


def refusal_of(cls: Any) -> str:
    with pytest.raises(BadConfiguration) as caught:
        marked_methods(cls)
    return str(caught.value)


def test_state_machine_rejects_a_class_with_no_commands_or_an_instance_passed_as_a_class() -> None:
    class Mute:
        @query
        def look(self) -> None: ...

    assert "Mute has no command" in refusal_of(Mute)
    assert "Pass the class itself" in refusal_of(Ledger())


@pytest.mark.parametrize("base", [dict, list, set, str, int, bytes, deque])
def test_subclass_of_a_builtin_container_is_rejected(base: type) -> None:
    cls = type("Mine", (base,), {"touch": command(lambda self: None)})
    assert cls.__base__.__name__ in refusal_of(cls)


def test_generator_command_is_rejected() -> None:
    class Yields:
        @command
        def items(self) -> Iterator[int]:
            yield 1

    class YieldsLater:
        @command
        async def items(self) -> AsyncIterator[int]:
            yield 1

    for cls in (Yields, YieldsLater):
        assert "plain method" in refusal_of(cls)


@pytest.mark.parametrize("name", ["_private", "__repr__", "__setstate__"])
def test_a_private_method_or_a_hook_cannot_be_a_command(name: str) -> None:
    refusal = refusal_of(type("Taken", (), {name: command(lambda self: None)}))
    assert "its name is private or one that Python calls itself" in refusal
    assert marked_methods(
        type("Renamed", (), {refusal.split("example to ")[1].split(",")[0]: command(lambda self: None)})
    )


def test_reserved_method_names_are_exactly_the_public_attributes_of_handle_and_batch() -> None:
    public = {name for cls in (rayraft.Handle, rayraft.Batch) for name in dir(cls) if not name.startswith("_")}
    assert public == RESERVED_METHOD_NAMES


# --- what is raised ---------------------------------------------------------------------------------------------------


class Raiser:
    def __init__(self) -> None:
        self.calls = 0

    @command
    def fail(self, kind: str) -> None:
        self.calls += 1
        raise FAILURES[kind]()

    @command
    def give(self, kind: str) -> Any:
        self.calls += 1
        return {"generator": (n for n in range(3)), "lock": threading.Lock()}[kind]

    @query
    def count(self) -> int:
        return self.calls


class NeedsTwo(Exception):
    """Can be pickled, but not unpickled."""

    def __init__(self, one: int, two: int) -> None:
        super().__init__("both")

    def __reduce__(self) -> tuple[Any, ...]:
        return NeedsTwo, self.args


class HoldsALock(Exception):
    def __init__(self) -> None:
        super().__init__("locked")
        self.lock = threading.Lock()


class Unspeakable(HoldsALock):
    def __str__(self) -> str:
        raise RuntimeError("no words")


class ExitsWhenPickled(Exception):
    def __reduce__(self) -> Any:
        raise SystemExit(3)


class TurnsIntoText(Exception):
    def __reduce__(self) -> Any:
        return str, ("not an exception",)


FAILURES: dict[str, Callable[[], BaseException]] = {
    kind.__name__: kind
    for kind in (
        KeyError, StopIteration, SystemExit, KeyboardInterrupt, GeneratorExit, RecursionError,
        HoldsALock, Unspeakable, ExitsWhenPickled, TurnsIntoText,
    )
}  # fmt: skip
FAILURES["NeedsTwo"] = lambda: NeedsTwo(1, 2)


@pytest.mark.parametrize("kind", ["KeyError", "StopIteration", "RecursionError"])
def test_exception_raised_by_a_command_reaches_the_caller_with_its_original_type(kind: str) -> None:
    with pytest.raises(type(FAILURES[kind]())):
        run(ObjectMachine(Raiser), "fail", kind)


@pytest.mark.parametrize("kind", ["SystemExit", "KeyboardInterrupt", "GeneratorExit"])
def test_system_exit_in_a_command_reaches_the_caller_and_spares_the_node(kind: str) -> None:
    machine = ObjectMachine(Raiser)
    with pytest.raises(type(FAILURES[kind]())):
        run(machine, "fail", kind)
    assert ask(machine, "count") == 1


@pytest.mark.parametrize("kind", ["NeedsTwo", "HoldsALock", "Unspeakable", "ExitsWhenPickled", "TurnsIntoText"])
def test_unpicklable_exception_is_wrapped_and_does_not_affect_other_calls(kind: str) -> None:
    machine = ObjectMachine(Raiser)
    results = decode_results(
        machine.apply(pack_calls([encode_call("fail", (name,), {}) for name in (kind, "KeyError")]))
    )
    with pytest.raises(CommandFailed, match=kind) as caught:
        unwrap_result(results[0])
    assert caught.value.__cause__ is None, "the node wraps it, because older clients do not"
    with pytest.raises(KeyError):
        unwrap_result(results[1])
    assert ask(machine, "count") == 2


@pytest.mark.parametrize("kind", ["generator", "lock"])
def test_unpicklable_result_raises_and_the_state_machine_keeps_working(kind: str) -> None:
    machine = ObjectMachine(Raiser)
    with pytest.raises(TypeError, match=kind):
        run(machine, "give", kind)
    assert ask(machine, "count") == 1


def check_commands_behind_a_roll_back_count() -> None:
    """A rollback replaces the object. The later commands of the same packet must run on the new one."""
    machine = ObjectMachine(Ledger)
    calls = [("deposit", ("ann", 1)), ("move", ("ann", "bob", 5)), ("deposit", ("ann", 2)), ("deposit", ("cid", 7))]
    results = decode_results(machine.apply(pack_calls([encode_call(name, args, {}) for name, args in calls])))
    with pytest.raises(ValueError, match="not enough"):
        unwrap_result(results[1])
    assert [unwrap_result(result) for result in (results[0], *results[2:])] == [1, 3, 7]
    assert ask(machine, "all") == {"bank": 0, "ann": 3, "cid": 7}


def test_commands_after_a_rollback_in_the_same_batch_take_effect() -> None:
    check_commands_behind_a_roll_back_count()


def test_failed_command_keeps_its_changes_unless_it_is_atomic() -> None:
    machine = ObjectMachine(Ledger, (5,))
    with pytest.raises(KeyError):
        run(machine, "careless_move", "nobody", "ann", 7)
    assert ask(machine, "all") == {"bank": 5, "ann": 7}
    with pytest.raises(ValueError, match="not enough"):
        run(machine, "move", "bank", "bob", 6)
    assert ask(machine, "all") == {"bank": 5, "ann": 7}
    run(machine, "move", "bank", "bob", 5)
    assert ask(machine, "all") == {"bank": 0, "ann": 7, "bob": 5}


class Drafts:
    """Its ``__setstate__`` adds to the state that is there, and a command adds an attribute."""

    def __init__(self) -> None:
        self.text = "first"

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)

    @command(atomic=True)
    def scribble(self, error: bool) -> None:
        self.text = "second"
        self.margin = "notes"
        if error:
            raise SystemExit

    @query
    def attributes(self) -> dict[str, Any]:
        return dict(self.__dict__)


class SlottedDrafts:
    __slots__ = ("margin", "text")

    def __init__(self) -> None:
        self.text = "first"

    scribble = Drafts.scribble

    @query
    def attributes(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in self.__slots__ if hasattr(self, name)}


@pytest.mark.parametrize("cls", [Drafts, SlottedDrafts])
def test_rolling_back_removes_attributes_that_the_command_made(cls: type) -> None:
    machine = ObjectMachine(cls)
    with pytest.raises(SystemExit):
        run(machine, "scribble", True)
    assert ask(machine, "attributes") == {"text": "first"}
    run(machine, "scribble", False)
    assert ask(machine, "attributes") == {"text": "second", "margin": "notes"}


# --- what leaves the machine is a copy --------------------------------------------------------------------------------


def test_command_result_is_a_copy_taken_when_the_command_returns() -> None:
    class Grows:
        def __init__(self) -> None:
            self.items: list[int] = []

        @command
        def add(self, item: int) -> list[int]:
            self.items.append(item)
            return self.items

    machine = ObjectMachine(Grows)
    results = decode_results(machine.apply(pack_calls([encode_call("add", (n,), {}) for n in (1, 2)])))
    assert [unwrap_result(result) for result in results] == [[1], [1, 2]]
    unwrap_result(results[1]).append("scribbled")
    assert unwrap_result(results[1]) == [1, 2]
    assert run(machine, "add", 3) == [1, 2, 3]


def test_an_argument_that_the_caller_changes_later_does_not_change_the_state() -> None:
    machine = ObjectMachine(Journal)
    mine = [1]
    run(machine, "note", mine)
    mine.append(2)
    assert ask(machine, "all") == [[1]]


# --- snapshots of any class -------------------------------------------------------------------------------------------


class Plain:
    def __init__(self) -> None:
        self.n = 0

    @command
    def bump(self) -> int:
        self.n += 1
        return self.n


class Slotted:
    __slots__ = ("n", "never_set")

    def __init__(self) -> None:
        self.n = 0

    bump = Plain.bump


class SlottedChild(Slotted):
    """Has slots from its parent and a dict of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.extra = "kept"


class WithLock(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.lock = threading.Lock()

    def __getstate__(self) -> dict[str, Any]:
        return {"n": self.n}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.n = state["n"]
        self.lock = threading.Lock()


class WithFalseState(Plain):
    """Its state is false, but is a state all the same."""

    def __getstate__(self) -> int:
        return self.n - 2

    def __setstate__(self, state: int) -> None:
        self.n = state + 2


class TakesArguments(Plain):
    def __new__(cls, needed: int) -> TakesArguments:
        return super().__new__(cls)

    def __init__(self, needed: int) -> None:
        super().__init__()
        self.needed = needed


@pytest.mark.parametrize(
    ("cls", "args"),
    [(Plain, ()), (Slotted, ()), (SlottedChild, ()), (WithLock, ()), (WithFalseState, ()), (TakesArguments, (3,))],
)
def test_snapshot_restores_the_object_and_its_methods(cls: type, args: tuple[Any, ...]) -> None:
    machine = ObjectMachine(cls, args)
    assert [run(machine, "bump"), run(machine, "bump")] == [1, 2]
    other = restored(cls, saved(machine), *args)
    assert other.digest() == machine.digest()
    assert [run(machine, "bump"), run(other, "bump")] == [3, 3]
    assert other.digest() == machine.digest()


def test_object_with_no_attributes_can_be_snapshotted_and_restored() -> None:
    class Empty:
        __slots__ = ()

        def __setstate__(self, state: Any) -> None:
            raise AssertionError("pickle does not set a state that there is not")

        @command
        def touch(self) -> str:
            return "touched"

    assert run(restored(Empty, saved(ObjectMachine(Empty))), "touch") == "touched"


# --- where it was raised ----------------------------------------------------------------------------------------------


class Deep:
    def _dig(self, depth: int) -> None:
        if depth == 0:
            raise ValueError("rock")
        self._dig(depth - 1)

    @command
    def dig(self, depth: int) -> None:
        self._dig(depth)

    @query
    def look(self) -> None:
        raise KeyError("dark")


def notes_of(result: Any) -> str:
    with pytest.raises(Exception, match=r"rock|dark|no command") as caught:
        unwrap_result(result)
    return "\n".join(getattr(caught.value, "__notes__", []))


def test_exception_carries_the_remote_traceback_as_a_note() -> None:
    machine = ObjectMachine(Deep)
    calls = [("dig", (0,)), ("nonsense", ()), ("dig", (100,))]
    answer = machine.apply(pack_calls([encode_call(name, args, {}) for name, args in calls]))
    assert [notes_of(result) for result in decode_results(answer)] == ["", "", ""]
    near, none, far = map(notes_of, decode_results(answer + encode_tracebacks(machine.tracebacks)))
    assert re.search(r'test_objects.py", line \d+, in dig\n .*test_objects.py", line \d+, in _dig$', near)
    assert none == "", "nobody's code has raised it"
    assert far.count("in _dig") == 20
    [seen] = decode_results(machine.query(pack_calls([encode_call("look", (), {})])))
    assert "in look" in notes_of(seen)


def test_tracebacks_are_kept_only_for_the_first_errors_of_the_latest_batch() -> None:
    machine = ObjectMachine(Deep)
    machine.apply(pack_calls([encode_call("dig", (0,), {})] * 100))
    machine.apply(pack_calls([encode_call("dig", (0,), {})]))
    assert list(machine.tracebacks) == [0]
    machine.apply(pack_calls([encode_call("dig", (0,), {})] * 100))
    assert list(machine.tracebacks) == list(range(MAX_TRACEBACKS))


# --- what can not be saved --------------------------------------------------------------------------------------------


class Slotted:
    __slots__ = ("lock", "total")

    def __init__(self, lock: Any) -> None:
        self.total, self.lock = 0, lock

    @command
    def change(self) -> None: ...


class Secretive(Slotted):
    def __getstate__(self) -> Any:
        if self.lock is None:
            raise ValueError("no lock")
        return [self.lock]


class Holder:
    def __init__(self, held: Any) -> None:
        self.held = held


@pytest.mark.parametrize(
    ("cls", "lock", "words"),
    [
        (Slotted, threading.local(), r"the attribute 'lock' of Slotted .*\(self\.lock is a _thread\._local\)"),
        (Slotted, [*range(9), threading.local()], r"self\.lock\[9\] is a _thread\._local"),
        (Slotted, {"a": 1, "b": (Holder(1), Holder(threading.local()))}, r"self\.lock\['b'\]\[1\]\.held is a _thread"),
        (Slotted, {threading.local(): 1}, r"self\.lock is a builtins\.dict"),
        (Secretive, threading.local(), "the state of Secretive"),
        (Secretive, None, r"the state of Secretive .*no lock"),
    ],
)
def test_unpicklable_state_error_names_the_offending_attribute(cls: type, lock: Any, words: str) -> None:
    machine = ObjectMachine(cls, (lock,))
    with pytest.raises(BadConfiguration, match=words):
        machine.snapshots.check_picklable()
    with pytest.raises(TypeError, match=words):
        saved(machine)


def test_unpicklable_state_error_does_not_blame_a_reference_to_the_holder() -> None:
    machine = ObjectMachine(Slotted, (None,))
    obj = machine.instance.obj
    obj.total = Holder(obj)
    obj.lock = Holder([])
    obj.lock.held += [Holder(obj.lock), Holder(obj), Holder(number for number in range(3)).__init__]
    with pytest.raises(TypeError, match=r"attribute 'lock' .*\(self\.lock\.held\[2\]\.__self__\.held is a .*generator"):
        saved(machine)


def test_disk_error_during_save_is_not_reported_as_a_pickling_error() -> None:
    class Full(io.BytesIO):
        def write(self, data: Any) -> int:
            raise OSError("no space left on device")

    with pytest.raises(OSError, match="no space left"):
        ObjectMachine(Ledger).save(Full())


def test_picklable_state_passes_the_picklability_check() -> None:
    for machine in (ObjectMachine(Slotted, ("none",)), ObjectMachine(Ledger), ObjectMachine(Secretive, ("none",))):
        machine.snapshots.check_picklable()


def fail_to_load(kind: type[BaseException]) -> None:
    raise kind("only the client can load this")


class Unloadable:
    def __init__(self, kind: type[BaseException]) -> None:
        self.kind = kind

    def __reduce__(self) -> tuple[Any, ...]:
        return fail_to_load, (self.kind,)


@pytest.mark.parametrize("kind", [ModuleNotFoundError, ClassNotLoadable, SystemExit])
@pytest.mark.parametrize("is_shard", [False, True])
def test_query_whose_argument_cannot_be_unpickled_fails_without_affecting_its_batch(
    kind: type[BaseException], is_shard: bool
) -> None:
    machine = ObjectMachine(rayraft.KeyValue)
    run(machine, "put", "key", 1)
    if is_shard:
        machine.services.shard.owned_slots = bytearray(b"\1" * HASH_SLOT_COUNT)
    good, bad = encode_call("get", ("key",), {}), encode_call("get", (Unloadable(kind),), {})
    before, failed, after = decode_results(machine.query(pack_calls([good, bad, good])))
    assert before == after == 1
    with pytest.raises(BadCall, match=f"cannot be unpickled on the nodes .{kind.__name__}"):
        unwrap_result(failed)
