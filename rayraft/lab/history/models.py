"""Sequential models: the state of one key, and the effect of each operation without concurrency.

A model is deterministic: the state and the operation determine the next state and the output.
"""

import copy
from collections.abc import Hashable
from typing import Any, ClassVar, Final, Protocol

from rayraft.errors import BadHistory
from rayraft.lab.history.operations import Kind, Operation

type State = Hashable


class Model(Protocol):
    """A sequential specification. ``apply`` returns the next state and expected output, or raises BadHistory."""

    name: ClassVar[str]
    initial: State

    def apply(self, state: Any, operation: Operation) -> tuple[State, Any]: ...


class Register:
    """A single value, initially None, that supports read, write and compare-and-swap."""

    name: ClassVar[str] = "register"
    initial: State = None

    def apply(self, state: Any, operation: Operation) -> tuple[State, Any]:
        kind = operation.kind
        if kind is Kind.READ:
            return state, state
        if kind is Kind.WRITE:
            return operation.input, None
        if kind is Kind.CAS:
            expected, new = operation.input
            return (new, True) if state == expected else (state, False)
        raise BadHistory(f"the {self.name} model does not support {kind.value}: {operation}")


class Text(Register):
    """A string, initially empty, that supports read, write and append."""

    name: ClassVar[str] = "text"
    initial: State = ""

    def apply(self, state: Any, operation: Operation) -> tuple[State, Any]:
        if operation.kind is Kind.APPEND:
            if not isinstance(operation.input, str):
                raise BadHistory(f"only strings can be appended to a string: {operation}")
            return state + operation.input, None
        return super().apply(state, operation)


class KeyValueEntry(Register):
    """One key of `rayraft.KeyValue` or the simulator's state machine: a value, number or list; None if absent.

    Incrementing or appending to a value of another type changes nothing, and its output is an error.
    """

    name: ClassVar[str] = "key-value"

    def apply(self, state: Any, operation: Operation) -> tuple[State, Any]:
        if operation.kind is Kind.INCREMENT:
            if not isinstance(state, int | None):
                return state, TypeError
            number = (state or 0) + operation.input
            return number, number
        if operation.kind is Kind.APPEND:
            if not isinstance(state, tuple | None):
                return state, TypeError
            items = (*(state or ()), operation.input)
            return items, len(items)
        return super().apply(state, operation)


def with_initial(model: Model, value: State) -> Model:
    """Return a copy of the model in which every key starts with ``value``. Raises BadHistory."""
    if isinstance(model, Text) and not isinstance(value, str):
        raise BadHistory(f"the initial value of the {model.name} model must be a string, not {value!r}")
    model = copy.copy(model)
    model.initial = value
    return model


MODELS: Final[dict[str, Model]] = {model.name: model for model in (Register(), Text(), KeyValueEntry())}
