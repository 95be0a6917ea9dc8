"""Find the code in a pickle, or load a pickle whose classes and functions may be missing, without building code."""

import importlib
import io
import pickletools
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import reduce
from itertools import pairwise
from types import FunctionType
from typing import Any, Final, NoReturn

from rayraft.errors import Unreadable
from rayraft.machine.code.former_names import ModuleAndName, classes_by_former_name
from rayraft.machine.code.modules import MAIN_MODULE
from rayraft.machine.pickling.by_value import pickle_with_visitor
from rayraft.machine.pickling.unpickling import ClassMappingUnpickler, Skeleton
from rayraft.machine.pickling.yielding_reader import contains_bytes
from rayraft.machine.sealed import PickleOutline, Sealed, stub_for_class

type PythonVersion = tuple[int, int]
THIS_PYTHON: Final[PythonVersion] = sys.version_info.major, sys.version_info.minor
_CLASS_BUILDERS: Final = "_make_skeleton_class", "_make_skeleton_enum"
_NESTED_LOADERS: Final = ("_pickle", "loads"), (Sealed.__module__, Sealed.__name__)  # their argument is a pickle
_MARKERS: Final = b"CodeType", b"_make_skeleton_"


def may_depend_on_version(data: bytes) -> bool:
    """Return False if no pickle in ``data`` needs the functions of this module. This is much faster than they are."""
    return any(contains_bytes(data, marker) for marker in _MARKERS)


def _items(data: bytes) -> list[Any]:
    """Return the strings, bytes and globals (`ModuleAndName`) of a pickle in order, from its opcodes alone."""
    items: list[Any] = []
    memo: dict[Any, Any] = {}
    top: Any = None
    for opcode, argument, _ in pickletools.genops(data):
        name = opcode.name
        if name == "MEMOIZE" or name.endswith("PUT"):
            memo[len(memo) if argument is None else argument] = top
        elif name not in ("FRAME", "NONE", "POP"):
            if name.endswith("GET"):
                top = memo.get(argument)
            elif name == "STACK_GLOBAL":
                own, module = items.pop(), items.pop()
                top = module, own
            elif name == "GLOBAL":
                top = tuple(str(argument).split(" ", 1))
            else:
                top = argument if type(argument) in (str, bytes) else None
            if top is not None:
                items.append(top)
    return items


def first_string(data: bytes) -> str:
    """Return the first string in a pickle, without loading it."""
    return next((item for item in _items(data) if type(item) is str), "")


def _nested_pickles(items: list[Any]) -> Iterator[bytes]:
    """Yield the pickles that are loaded as part of the value. All other bytes are plain data."""
    for before, item in pairwise(items):
        if type(item) is bytes and before in _NESTED_LOADERS and may_depend_on_version(item):
            yield item


def _cloudpickle_helper(value: Any) -> str:
    """Return the name of a global of cloudpickle, or of a library's copy of it. Otherwise return an empty string."""
    return value[1] if type(value) is tuple and "cloudpickle" in value[0] else ""


def find_code(data: bytes) -> str:
    """Describe the first function or class that a pickle contains by value. Return an empty string if it has none."""
    if not may_depend_on_version(data):
        return ""
    values = _items(data)
    for at, value in enumerate(values):
        helper = _cloudpickle_helper(value)
        if helper in _CLASS_BUILDERS or helper == "_make_function":
            strings = [each for each in values[at:] if type(each) is str]
            following = dict(zip(strings[-2::-1], strings[:0:-1], strict=True))  # the first occurrence wins
            kind, name = ("class", strings[0]) if helper in _CLASS_BUILDERS else ("function", following["__qualname__"])
            return f"the {kind} {following.get('__module__', MAIN_MODULE)}.{name}"
        if helper == "_builtin_type" and values[at + 1 : at + 2] == ["CodeType"]:
            return "a code object"
    return next(filter(None, map(find_code, _nested_pickles(values))), "")


def load_with_stubs(data: bytes) -> Any:
    """Unpickle without building code. A class that is shipped by value is imported here instead, if possible.

    Other by-value classes and missing globals become `PickleOutline` classes, and by-value functions become functions
    that raise Unreadable. This may raise anything that unpickling does.
    """
    return _StubbingUnpickler(io.BytesIO(data), _import_class).load()


def pickle_without_stubs(value: Any) -> bytes:
    """Pickle a result of `load_with_stubs`. Raise Unreadable if it contains a stub at any depth."""

    def reject_stub(part: Any) -> None:
        if is_stub(part):
            raise Unreadable("a class or function cannot be loaded in this process")

    return pickle_with_visitor(value, reject_stub)


def is_stub(value: Any) -> bool:
    """Return whether `load_with_stubs` made up this class, instance or function."""
    if type(value) is FunctionType:
        return value.__code__ is _STUB_CODE
    return issubclass(value if isinstance(value, type) else type(value), PickleOutline)


def _import_class(name: ModuleAndName) -> type | None:
    """Return this process's class of that name. ``__main__`` is excluded because it differs per process."""
    if name[0] not in (MAIN_MODULE, "dataclasses"):
        with suppress(Exception):
            if isinstance(found := reduce(getattr, name[1].split("."), importlib.import_module(name[0])), type):
                return found
    return classes_by_former_name.get(name)


def _make_function_stub(*_: Any) -> Callable[..., NoReturn]:
    def stub(*args: Any, **kwargs: Any) -> NoReturn:
        raise Unreadable(f"the function {stub.__module__}.{stub.__qualname__} cannot be loaded in this process")

    return stub


_STUB_CODE: Final = _make_function_stub().__code__


def _name_function_stub(stub: FunctionType, state: tuple[Any, dict[str, Any]]) -> None:
    """Take only the names from a function's pickled state."""
    stub.__module__, stub.__qualname__ = state[1]["__module__"], state[1]["__qualname__"]


def _import_module(name: str) -> Any:
    with suppress(Exception):
        return importlib.import_module(name)
    return stub_for_class(name, "")


class _StubbingUnpickler(ClassMappingUnpickler):
    """Tolerates missing names, because most belong to the definition of a class that is replaced anyway."""

    def find_class(self, module: str, name: str) -> Any:
        match _cloudpickle_helper((module, name)):
            case "_builtin_type":
                builtin_type = super().find_class("cloudpickle.cloudpickle", name)
                return lambda kind: stub_for_class("types", kind) if kind == "CodeType" else builtin_type(kind)
            case "_make_function":
                return _make_function_stub
            case "_function_setstate":
                return _name_function_stub
            case "subimport":
                return _import_module
            case "_class_setstate":
                return self._set_class_state
            case "_make_skeleton_class" | "_make_skeleton_enum":
                return super().find_class("cloudpickle.cloudpickle", name)
        if (module, name) == _NESTED_LOADERS[0]:
            return load_with_stubs
        if module != "dataclasses":  # the attributes of its field descriptions differ between versions
            with suppress(Exception):
                return super().find_class(module, name)
        return stub_for_class(module, name)

    def _create_class(self, skeleton: Skeleton) -> Any:
        return stub_for_class(*skeleton.name)
