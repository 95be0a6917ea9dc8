"""``owned=True`` names the caller only in the writes of a `KeyValue`."""

from typing import Any

import pytest

import rayraft
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.calls import decode_results, encode_call
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.wire.requests import OWNED_KEY_RULES, pack_calls
from rayraft.testing import Sandbox


class Garage:
    @rayraft.command
    def put(self, car: str, owned: bool) -> Any:
        return owned


class Registry(rayraft.KeyValue):
    @rayraft.command(key="key")
    def put(self, key: str, value: Any, **options: Any) -> None:
        super().put(key, options.get("owned"), **options)

    @rayraft.command
    def register(self, name: str, owned: Any) -> None:
        self.put(name, None, owned=owned)


def test_owned_is_an_ordinary_argument_of_a_users_class() -> None:
    with Sandbox() as sandbox:
        garage = sandbox.start(Garage)
        with garage.batch() as batch:
            batch.put("car", owned=True)
        remote = garage.put.remote("car", owned=True)
        assert [garage.put("car", owned=True), remote.result(), *batch.results] == [True] * 3


def test_subclass_of_the_store_gets_the_owner_in_inherited_and_overridden_writes() -> None:
    with Sandbox() as sandbox:
        registry = sandbox.start(Registry)
        registry.put("a", 0, owned=True)
        registry.put_if.remote("b", 0, 0, owned=True)
        with registry.batch() as batch:
            batch.compare_and_swap("c", None, 0, owned=True)
        registry.register("d", owned=rayraft.this_process())
        assert dict(registry.scan()) == dict.fromkeys("abcd", rayraft.this_process())
        with pytest.raises(rayraft.BadCall, match="this_process"):
            registry.register("e", owned=True)
        assert not registry.contains("e")


def test_refused_write_has_no_effect(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", OWNED_KEY_RULES)
    monkeypatch.setattr(APPLY_CONTEXT, "time", 0)
    machine = ObjectMachine(Registry)
    calls = [("register", ("a", True)), ("commit", ({}, {}, {"b": 1}, [], {"b": (None, True)}))]
    machine.apply(pack_calls([encode_call("follow", (), {}), *(encode_call(*call, {}) for call in calls)]))
    assert machine.instance.obj.count() == 0


def test_older_entry_with_a_key_that_has_no_owner_replays_as_it_ran(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", OWNED_KEY_RULES - 1)
    machine = ObjectMachine(Registry)
    assert decode_results(machine.apply(pack_calls([encode_call("register", ("a", True), {})]))) == [None]
