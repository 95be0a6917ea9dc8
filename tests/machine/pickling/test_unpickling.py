"""The lifetime of unpickled values that contain a class by value."""

import gc
from collections.abc import Callable
from dataclasses import make_dataclass
from typing import Any
from weakref import WeakSet

import cloudpickle
import pytest

from rayraft.errors import Unreadable
from rayraft.machine.pickling import unpickling
from rayraft.machine.pickling.portable import load_with_stubs
from rayraft.workflows.values.classes import Classes

LOADERS: dict[str, Callable[[bytes], Any]] = {
    "call": lambda data: unpickling.loads_call(data, {}),
    "result": unpickling.loads_result,
    "snapshot": lambda data: unpickling.loads(data, {}),
    "own state": unpickling.loads_own_state,
    "stubs": load_with_stubs,
    "step result": lambda data: Classes().loads(data),
    "workflow": lambda data: Classes().load_code(data),
}
each_loader = pytest.mark.parametrize("load", LOADERS.values(), ids=LOADERS)
loaded: WeakSet[Payload] = WeakSet()


def load_payload() -> Payload:
    loaded.add(payload := Payload())
    return payload


class Payload:
    def __reduce__(self) -> Any:
        return load_payload, ()


class Unloadable:
    def __reduce__(self) -> Any:
        return int, ("no number",)


def pickled_order(**attributes: Any) -> bytes:
    """Pickle a payload and an object of a new copy of a class, as each process that runs a script does."""
    loaded.clear()
    return cloudpickle.dumps([Payload(), make_dataclass("Order", ["number"], namespace=attributes)(7)])


@each_loader
def test_value_with_a_by_value_class_is_freed_with_its_last_reference(load: Callable[[bytes], Any]) -> None:
    value = load(pickled_order())
    assert value[0] in loaded
    del value
    assert not loaded


@each_loader
def test_value_is_freed_if_its_class_fails_to_load(load: Callable[[bytes], Any]) -> None:
    with pytest.raises((ValueError, Unreadable), match="no number"):
        load(pickled_order(broken=Unloadable()))
    gc.collect()
    assert not loaded
