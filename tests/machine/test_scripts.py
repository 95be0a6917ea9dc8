"""Classes of scripts and notebooks: each process that runs one has its own classes of the same names."""

import io
import sys
from collections.abc import Callable
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import cloudpickle
import pytest

from rayraft.errors import BadCall
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.code.classes import load_initial_class
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.wire.requests import pack_calls
from tests.machine.support import ask, run, saved

SCRIPT = """
import enum
from dataclasses import dataclass

import rayraft


class Kind(enum.Enum):
    DEPOSIT = 1
    WITHDRAW = 2


@dataclass(frozen=True)
class Entry:
    kind: Kind
    amount: int


class Book:
    def __init__(self, *first: Entry) -> None:
        self.entries = list(first)

    @rayraft.command
    def enter(self, entry: Entry) -> bool:
        self.entries.append(entry)
        return entry.kind is Kind.WITHDRAW

    @rayraft.command
    def keep(self, value: object) -> object:
        self.entries.append(value)

    @rayraft.command
    def same_as_last(self, value: object) -> bool:
        return self.entries[-1] == value

    @rayraft.query
    def find(self, kind: Kind, amount: int) -> list[int]:
        entry = Entry(kind, amount)
        return [place for place, each in enumerate(self.entries) if each == entry and each.kind is kind]

    @rayraft.query
    def size(self) -> int:
        return len(self.entries)


class Mood(enum.Enum):
    GLAD = 1
    SAD = 2


@dataclass
class Note:
    text: str
    moods: list[Mood]

    def size(self) -> int:
        return len(self.text)


class Refused(Exception):
    pass


class Clerk(Book):
    @rayraft.command
    def refuse(self) -> None:
        raise Refused("closed")

    @rayraft.query
    def last(self) -> tuple[Entry, Kind]:
        return self.entries[-1], Kind.DEPOSIT
"""
Script = Callable[[], Any]


@pytest.fixture
def script() -> Script:
    """Return the names of the script, as another process that runs it has them."""

    def start(text: str = SCRIPT) -> Any:
        cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.clear()  # what the other process does not have
        cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS.clear()
        scope: dict[str, Any] = {"__name__": "__main__"}
        exec(text, scope)
        return SimpleNamespace(**scope)

    return start


def founded_by(driver: Any, *args: Any) -> ObjectMachine:
    return ObjectMachine(*load_initial_class(cloudpickle.dumps((driver.Book, args, {}))))


def restored_by(driver: Any, data: bytes) -> ObjectMachine:
    machine = founded_by(driver)
    machine.restore(io.BytesIO(data))
    return machine


def test_arguments_from_any_process_use_the_state_machines_own_classes(script: Script) -> None:
    """A command must get objects of the machine's own classes, whichever process has sent them.

    Otherwise comparisons with them would be false, and the command would silently do something else.
    """
    first = script()
    machine = founded_by(first, first.Entry(first.Kind.DEPOSIT, 1))
    for driver in (first, script(), script()):
        assert run(machine, "enter", driver.Entry(driver.Kind.WITHDRAW, 5)) is True
        assert run(machine, "enter", driver.Entry(driver.Kind.DEPOSIT, 5)) is False
    late = script()
    assert ask(machine, "find", late.Kind.WITHDRAW, 5) == [1, 3, 5]
    assert ask(machine, "find", late.Kind.DEPOSIT, 1) == [0]


def test_restored_state_uses_the_classes_of_the_resuming_script(script: Script) -> None:
    first = script()
    machine = founded_by(first)
    run(machine, "enter", first.Entry(first.Kind.WITHDRAW, 5))
    data, again = saved(machine), script()
    resumed = founded_by(again)
    resumed.restore(io.BytesIO(data))
    assert ask(resumed, "find", again.Kind.WITHDRAW, 5) == [0]
    assert resumed.digest() == machine.digest()


def test_instances_of_a_script_class_sent_by_different_clients_compare_equal_on_the_node(script: Script) -> None:
    first = script()
    machine = founded_by(first)
    run(machine, "keep", first.Note("a", [first.Mood.GLAD]))
    assert run(machine, "same_as_last", script().Note("a", [script().Mood.GLAD])) is True
    for _ in range(2):
        machine = restored_by(first, saved(machine))  # with the classes of the state
        late = script()
        assert run(machine, "same_as_last", late.Note("a", [late.Mood.GLAD])) is True
        assert run(machine, "same_as_last", late.Note("b", [late.Mood.GLAD])) is False
        assert run(machine, "same_as_last", late.Note("a", [late.Mood.SAD])) is False
        assert run(machine, "same_as_last", first.Note("a", [first.Mood.GLAD])) is True
    assert ask(machine, "size") == 1


@pytest.mark.usefixtures("latest_rules")
def test_edited_client_class_is_refused_but_a_moved_one_is_not(script: Script) -> None:
    first = script()
    machine = founded_by(first)
    run(machine, "keep", first.Note("a", []))
    edited = script(SCRIPT.replace("return len(self.text)", "return 7"))
    with pytest.raises(BadCall, match=r"differs .*\(in Note.size\)"):
        run(machine, "same_as_last", edited.Note("a", []))
    assert run(machine, "same_as_last", script("\n\n" + SCRIPT).Note("a", [])) is True  # only moved


def test_client_lambda_can_be_passed_as_an_argument(script: Script) -> None:
    machine = founded_by(script())
    run(machine, "keep", lambda number: 2 * number)
    assert ask(machine, "size") == 1


def become(driver: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Become the process that runs this script."""
    for name, value in vars(driver).items():
        if not name.startswith("__"):
            monkeypatch.setattr(sys.modules["__main__"], name, value, raising=False)


def test_results_and_exceptions_use_the_callers_own_classes(script: Script, monkeypatch: pytest.MonkeyPatch) -> None:
    """This also holds in a second run of the script, and after a cell of a notebook was run again."""
    first = script()
    machine = ObjectMachine(*load_initial_class(cloudpickle.dumps((first.Clerk, (), {}))))
    for _ in range(2):
        driver = script()
        become(driver, monkeypatch)
        entry = driver.Entry(driver.Kind.WITHDRAW, 5)
        run(machine, "enter", entry)
        for _ in range(2):
            assert ask(machine, "last") == (entry, driver.Kind.DEPOSIT)
            assert ask(machine, "last")[1] is driver.Kind.DEPOSIT
            with pytest.raises(driver.Refused, match="closed"):
                run(machine, "refuse")


def test_task_gets_results_and_exceptions_as_the_classes_that_ray_has_delivered(script: Script) -> None:
    """An earlier task in the same worker may have had none of them, or older ones."""
    ray_pickle = import_module("ray.cloudpickle")
    import_module("rayraft.ray.client.values")
    first = script()
    entries = (first.Entry(first.Kind.DEPOSIT, 1),)
    machine = ObjectMachine(*load_initial_class(cloudpickle.dumps((first.Clerk, entries, {}))))
    result = machine.query(pack_calls([encode_call("last", (), {})]))
    error = machine.apply(pack_calls([encode_call("refuse", (), {})]))
    script()
    assert unwrap_result(*decode_results(result))[0].amount == 1
    for _ in range(2):
        driver = script()
        entry, kind, refused = ray_pickle.loads(ray_pickle.dumps((driver.Entry, driver.Kind, driver.Refused)))
        assert unwrap_result(*decode_results(result)) == (entry(kind.DEPOSIT, 1), kind.DEPOSIT)
        with pytest.raises(refused, match="closed"):
            unwrap_result(*decode_results(error))


@pytest.fixture
def forwarded(script: Script, monkeypatch: pytest.MonkeyPatch) -> tuple[Any, Exception]:
    """Return a result and an exception as a task has them if its code mentions none of their classes."""
    import_module("rayraft.ray.client.values")
    first = script()
    entries = (first.Entry(first.Kind.DEPOSIT, 1),)
    machine = ObjectMachine(*load_initial_class(cloudpickle.dumps((first.Clerk, entries, {}))))
    result = machine.query(pack_calls([encode_call("last", (), {})]))
    error = machine.apply(pack_calls([encode_call("refuse", (), {})]))
    script()
    with monkeypatch.context() as task:
        task.setattr("rayraft.machine.pickling.unpickling.delivered_classes", [])
        with pytest.raises(Exception, match="closed") as raised:
            unwrap_result(*decode_results(error))
        return unwrap_result(*decode_results(result)), raised.value


@pytest.mark.parametrize("receiver", ["script", "task"])
def test_results_that_a_task_passes_on_have_the_classes_of_their_receiver(
    script: Script, forwarded: tuple[Any, Exception], monkeypatch: pytest.MonkeyPatch, receiver: str
) -> None:
    ray_pickle = import_module("ray.cloudpickle")
    result, error = forwarded
    pickled = ray_pickle.dumps((result, result[0], error))
    driver = script(SCRIPT.replace("class Entry:\n", "class Entry:\n    unit = 'edited'\n"))
    if receiver == "script":
        for name in ("Entry", "Kind", "Refused"):
            monkeypatch.setattr(sys.modules["__main__"], name, getattr(driver, name), raising=False)
    else:
        ray_pickle.dumps((driver.Entry, driver.Kind, driver.Refused))
    (entry, kind), same_entry, error = ray_pickle.loads(pickled)
    assert entry == driver.Entry(driver.Kind.DEPOSIT, 1)
    assert entry is same_entry
    assert entry.unit == "edited"
    assert kind is driver.Kind.DEPOSIT
    assert type(error) is driver.Refused


def test_copy_of_a_class_is_stored_without_the_means_to_pass_it_on(forwarded: tuple[Any, Exception]) -> None:
    """Durable actors store classes with Ray's pickler, and workflows do not store values with a custom serializer."""
    private = import_module("rayraft.ray.private")
    (_, kind), _ = forwarded
    holder = type("Holder", (), {"default": kind, "__module__": "__main__"})
    private.class_dumper()(holder, stored := io.BytesIO())
    assert b"class_copies" in import_module("ray.cloudpickle").dumps(holder)
    assert b"class_copies" not in stored.getvalue()
    assert not private.has_custom_serializer(type(kind))


def test_result_is_not_mapped_to_an_unrelated_class_with_the_same_name(
    script: Script, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = script()
    machine = ObjectMachine(
        *load_initial_class(cloudpickle.dumps((first.Clerk, (first.Entry(first.Kind.DEPOSIT, 1),), {})))
    )

    class Entry:
        """Is not related to the replicated class."""

        __module__ = "__main__"
        __qualname__ = "Entry"

    script()
    monkeypatch.setattr(sys.modules["__main__"], "Entry", Entry, raising=False)
    found, _ = ask(machine, "last")
    assert type(found) is not Entry
    assert found.amount == 1
