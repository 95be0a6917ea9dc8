"""A method's exception reaches its caller as itself, whatever its constructor takes."""

import copyreg
import pickle
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Self

import pytest

from rayraft import query
from rayraft.machine.calls import Raised
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling.fidelity.subclasses import register_error_class
from tests.machine.support import ask, run


class OutOfStock(Exception):
    def __init__(self, item: str, *, left: int) -> None:
        super().__init__(f"only {left} of {item} left")
        self.left = left
        self.add_note("order more")


class Missing(FileNotFoundError):
    def __init__(self, name: str) -> None:
        super().__init__(2, "no such item", name)


@dataclass(frozen=True)
class Frozen(Exception):
    code: int


class Several(ExceptionGroup[Exception]):
    def __new__(cls, errors: list[Exception], code: int) -> Self:
        return super().__new__(cls, f"code {code}", errors)


ERRORS: dict[str, Callable[[], Exception]] = {
    "keyword": lambda: OutOfStock("tea", left=1),
    "fields": lambda: Missing("tea"),
    "frozen": lambda: Frozen(code=4),
    "group": lambda: Several([OutOfStock("tea", left=1)], 7),
}


class Shop:
    def sell(self, kind: str) -> None:
        raise ERRORS[kind]()

    @query
    def look(self, kind: str) -> None:
        raise ERRORS[kind]()


def shape(error: BaseException) -> Any:
    own_notes = [note for note in getattr(error, "__notes__", []) if not note.startswith("Raised on a node")]
    return type(error), str(error), repr(error.args), vars(error) | {"__notes__": own_notes}


@pytest.mark.parametrize("kind", ERRORS)
@pytest.mark.parametrize(("call", "method"), [(run, "sell"), (ask, "look")])
def test_an_exception_arrives_as_itself(call: Callable[..., Any], method: str, kind: str) -> None:
    expected = ERRORS[kind]()
    with pytest.raises(type(expected)) as caught:
        call(ObjectMachine(Shop), method, kind)
    assert shape(caught.value) == shape(expected)


@pytest.mark.parametrize("kind", ["keyword", "fields", "frozen"])
def test_a_registered_class_survives_any_pickler_and_loads_without_rayraft(kind: str) -> None:
    error = ERRORS[kind]()
    register_error_class(type(error))
    try:
        pickled = pickle.dumps(error)
    finally:
        del copyreg.dispatch_table[type(error)]
    assert shape(pickle.loads(pickled)) == shape(error)
    assert b"rayraft" not in pickled


@pytest.mark.parametrize(("kind", "text"), [("keyword", "OutOfStock: only 1 of tea left"), ("frozen", "Frozen: ")])
def test_a_caller_that_lacks_the_class_gets_its_name(kind: str, text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    raised = Raised.of(error := ERRORS[kind]())
    monkeypatch.delattr(sys.modules[__name__], type(error).__name__)
    assert str(raised.error()).startswith(text)
