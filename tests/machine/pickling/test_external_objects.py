"""Objects of another system: nodes keep them closed, and callers open them while that system lives."""

import io
import pickle
from types import MethodType
from typing import Any

import cloudpickle
import pytest

from rayraft.errors import BadCall, Unreadable
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling import arguments
from rayraft.machine.pickling.external_objects import Foreign, ForeignClass
from rayraft.machine.pickling.unpickling import load_with_class_mapping
from rayraft.machine.wire.requests import pack_calls
from tests.machine.support import Journal, restored, saved


class System:
    lives = True


class Remote:
    """The handle of something in another system, which opens only while that lives."""

    def __init__(self, key: int) -> None:
        self.key = key

    def __reduce__(self) -> Any:
        return _remote, (self.key,)

    def ask(self) -> int:
        return self.key

    @classmethod
    def _deserialization_helper(cls, state: bytes, weak: bool) -> Remote:
        return _remote(int(state))


def _remote(key: int) -> Remote:
    if not System.lives:
        raise AssertionError("Expected str or bytes")
    return Remote(key)


class Reference:
    pass


@pytest.fixture(autouse=True)
def kinds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(System, "lives", True)
    table = arguments.ValuePickler.dispatch_table
    monkeypatch.setattr(arguments.ValuePickler, "dispatch_table", table.new_child({}))
    arguments.register_foreign_type(
        Remote, ForeignClass("the handle of a remote", "its name", lambda found: bytes([found.key]))
    )
    arguments.reject_argument_type(Reference, "a reference ends with its process: store the value")


def call(machine: ObjectMachine, method: str, *args: Any) -> Any:
    packet = pack_calls([encode_call(method, args, {})])
    run = machine.apply if machine.methods[method] else machine.query
    return unwrap_result(decode_results(run(packet))[0])


def test_value_containing_a_dead_external_handle_stays_readable() -> None:
    machine = ObjectMachine(Journal)
    call(machine, "note", {"remote": Remote(7), "port": 8000})
    assert call(machine, "all")[0]["remote"].ask() == 7
    System.lives = False
    machine = restored(Journal, saved(machine))
    [found] = call(machine, "all")
    assert found["port"] == 8000
    with pytest.raises(Unreadable, match="Store its name"):
        found["remote"].ask()


def test_stored_external_handles_support_equality_and_hashing() -> None:
    machine = ObjectMachine(Journal)
    call(machine, "note", Remote(1))
    call(machine, "note", Remote(2))
    notes = machine._object.notes
    again = pickle.loads(arguments.pickle_value(Remote(1)))
    assert again in notes
    assert notes.index(again) == 0
    assert {again: 1}[notes[0]] == 1
    assert again.ask() == 1  # code that has used it goes on to work


def test_unstorable_reference_nested_in_an_argument_is_rejected() -> None:
    with pytest.raises(BadCall, match=r"argument 1 \(a dict\) of note\(\) cannot be stored: .* store the value"):
        encode_call("note", ({"deep": [Reference()]},), {})


def test_external_handle_stored_by_an_older_version_loads_as_a_placeholder() -> None:
    class Old:
        def __reduce__(self) -> Any:
            return MethodType(Remote._deserialization_helper.__func__, Remote), (b"7", False)  # type: ignore[attr-defined]

    cloudpickle.register_pickle_by_value(__import__(__name__, fromlist=["Remote"]))
    try:
        stored = cloudpickle.dumps(["kept", Old()])
    finally:
        cloudpickle.unregister_pickle_by_value(__import__(__name__, fromlist=["Remote"]))
    System.lives = False
    text, remote = load_with_class_mapping(io.BytesIO(stored), {})
    assert text == "kept"
    assert type(remote) is Foreign
