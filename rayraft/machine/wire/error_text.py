"""Recover the type name and text of an exception that this process cannot unpickle."""

from __future__ import annotations

import io
import pickle
from contextlib import suppress
from typing import Any

from rayraft.machine.pickling.portable import find_code, first_string, is_stub, load_with_stubs
from rayraft.machine.sealed import PickleOutline, stub_for_class


class _StubOnlyUnpickler(pickle.Unpickler):
    """Runs no constructor, because the local version of a class may reject the pickled arguments."""

    def find_class(self, module: str, name: str) -> Any:
        return stub_for_class(module, name)


def describe_pickled_error(data: bytes) -> str:
    """Return "Type: arguments", which is the exception's text unless its class defines ``__str__``."""
    for load in (load_with_stubs, lambda data: _StubOnlyUnpickler(io.BytesIO(data)).load()):
        with suppress(Exception):
            error = load(data)
            if type(error) is tuple:  # the class, message and attributes of an exception group
                error = error[0](error[1])
            name, args = (error.of[1], error.arguments) if is_stub(error) else (type(error).__name__, error.args)
            return f"{name}: {', '.join(map(_describe, args))}"
    return f"an exception was raised that cannot be unpickled here: {find_code(data) or first_string(data)}"


def _describe(argument: Any) -> str:
    return f"<{argument.of[1]}>" if isinstance(argument, PickleOutline) else str(argument)
