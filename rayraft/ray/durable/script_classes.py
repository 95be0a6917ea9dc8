"""Find the running code's version of a class that is defined in a script, for the instances in a stored state."""

from __future__ import annotations

import io
import pickle
import sys
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

from rayraft.machine.code.former_names import ModuleAndName
from rayraft.machine.code.modules import MAIN_MODULE
from rayraft.ray import private
from rayraft.ray.durable.declaration import DECLARATION_ATTRIBUTE

MAX_CLASS_BYTES = 256 << 10  # a larger class drags the script's data along
_is_collecting: ContextVar[bool] = ContextVar("rayraft_is_collecting_classes", default=False)


class ScriptClasses:
    """A worker has the script's classes that the actor's code mentions. Others arrive only in the arguments of calls,
    which is after the state is loaded. So when Ray pickles this object with the actor's class, it takes them along.
    """

    def __init__(self, pickles: dict[str, bytes] | None = None) -> None:
        self._pickles = pickles  # by name; None in the script's own process

    def __reduce__(self) -> tuple[Any, ...]:
        return ScriptClasses, (_pickle_script_classes() if self._pickles is None else self._pickles,)

    def find(self, name: ModuleAndName) -> type | None:
        received = [cls for cls in private.classes_pickled_by_value() if (cls.__module__, cls.__name__) == name]
        if len(received) == 1:
            return received[0]
        module, class_name = name
        if module != MAIN_MODULE or class_name not in (self._pickles or {}):
            return None
        with suppress(Exception):  # the class needs a package that only the driver has
            return pickle.loads((self._pickles or {})[class_name])  # type: ignore[no-any-return]
        return None


class _LimitedBuffer(io.BytesIO):
    def write(self, data: Any, /) -> int:
        if self.tell() + memoryview(data).nbytes > MAX_CLASS_BYTES:
            raise OverflowError
        return super().write(data)


def _pickle_script_classes() -> dict[str, bytes]:
    """Pickle each class on its own, so that a worker loads only those that it needs."""
    if _is_collecting.get():  # a class refers to the actor's class
        return {}
    dump_class = private.class_dumper()
    token = _is_collecting.set(True)
    try:
        pickles = {}
        for cls in [*vars(sys.modules[MAIN_MODULE]).values()]:
            if isinstance(cls, type) and cls.__module__ == MAIN_MODULE and not hasattr(cls, DECLARATION_ATTRIBUTE):
                with suppress(Exception):  # Ray could not send its instances either, or it is too large
                    buffer = _LimitedBuffer()
                    dump_class(cls, buffer)
                    pickles[cls.__name__] = buffer.getvalue()
        return pickles
    finally:
        _is_collecting.reset(token)
