"""Sealed values: pickles that nodes store and return as opaque bytes.

Nodes need no class, module or Ray cluster to hold a sealed value, so commands cannot depend on these.
"""

import io
import pickle
import struct
from collections.abc import Callable, Mapping
from functools import lru_cache
from pathlib import PurePosixPath, PureWindowsPath
from typing import Any

from rayraft.errors import ClassNotLoadable
from rayraft.formats.stored_names import OLDER_WORKER_SCRIPT, stored_name
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.code.former_names import ModuleAndName
from rayraft.machine.hashing.digest import digest_of, register_bytes_wrapper
from rayraft.machine.pickling.by_value import dumps_without_source
from rayraft.machine.wire.requests import COMPARISON_RULES, ENUM_NAME_RULES, WORKER_SCRIPT_RULES
from rayraft.util.trailers import split_trailer

WHOLE_VALUE_TAG = b"whole\x01"
# Standard library types, which every node has. They compare and add exactly as they do on the client.
_STANDARD_TYPES = {
    "builtins": {"bytearray", "complex", "frozenset", "range", "set", "slice"},
    "collections": {"Counter", "OrderedDict", "defaultdict", "deque"},
    "datetime": {"date", "datetime", "time", "timedelta", "timezone"},
    "decimal": {"Decimal"},
    "fractions": {"Fraction"},
    "uuid": {"UUID"},
}
# Equal paths can have different pickles, even in one version of Python. Every platform can build the pure classes.
_PATH_MODULES = "pathlib", "pathlib._local"
_PURE_PATHS = {
    "PosixPath": PurePosixPath,
    "PurePosixPath": PurePosixPath,
    "WindowsPath": PureWindowsPath,
    "PureWindowsPath": PureWindowsPath,
}
# The `struct` format of each NumPy scalar type.
_NUMPY_FORMATS = {"i1": "b", "i2": "h", "i4": "i", "i8": "q", "u1": "B", "u2": "H", "u4": "I", "u8": "Q"}
_NUMPY_FORMATS |= {"f2": "e", "f4": "f", "f8": "d", "b1": "?"}


class Sealed:
    """A pickled value. Stored pickles and stored source refer to this class, so it must stay importable here."""

    __slots__ = ("data",)

    def __init__(self, data: bytes) -> None:
        self.data = data

    def __reduce__(self) -> tuple[type[Sealed], tuple[bytes]]:
        return Sealed, (self.data,)

    def for_reader(self) -> bytes:
        """Return the pickle to load: the trailer's, if the plain one would lose a part of the value."""
        plain, whole = split_trailer(self.data, WHOLE_VALUE_TAG)
        return whole or plain

    def __repr__(self) -> str:
        return f"<a sealed value of {len(self.data)} bytes>"


register_bytes_wrapper(Sealed)


class PickleOutline:
    """An object rebuilt from its pickle without its class. Two are equal if their class names and contents are."""

    of: ModuleAndName = ("", "")

    def __new__(cls, *args: Any, **kwargs: Any) -> PickleOutline:
        made = super().__new__(cls)
        made._parts = [args, kwargs, None, [], []]
        return made

    _parts: list[Any]  # args, kwargs, state, list items, dict items

    @property
    def arguments(self) -> tuple[Any, ...]:
        """The positional arguments that the class was called with."""
        return self._parts[0]  # type: ignore[no-any-return]

    def __setstate__(self, state: Any) -> None:
        self._parts[2] = state

    def append(self, item: Any) -> None:
        self._parts[3].append(item)

    def extend(self, items: Any) -> None:
        self._parts[3].extend(items)

    def __setitem__(self, key: Any, value: Any) -> None:
        self._parts[4].append((key, value))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PickleOutline) and self.of == other.of and self._parts == other._parts

    def __hash__(self) -> int:
        try:
            return hash((self.of, self._parts[0]))
        except TypeError:
            return hash(self.of)

    def __reduce__(self) -> tuple[Any, ...]:  # for `digest_of`
        return PickleOutline, (self.of, *self._parts)


def _numpy_scalar(kind: Any, data: bytes) -> Any:
    """Convert a pickled NumPy scalar to a Python number."""
    code, byte_order = kind._parts[0][0], kind._parts[2][1]
    if code not in _NUMPY_FORMATS:
        return stub_for_class("numpy", "scalar")(kind, data)
    return struct.unpack(("<" if byte_order in "|=<" else ">") + _NUMPY_FORMATS[code], data)[0]


@lru_cache(10_000)
def stub_for_class(module: str, name: str) -> type[PickleOutline]:
    """Return the stub for a class. It is cached because a value may itself be a class."""
    return type(name.rpartition(".")[2], (PickleOutline,), {"of": (module, name)})


# The functions with which cloudpickle rebuilds by-value classes. Only the class name matters here.
_CLASS_BUILDERS: dict[str, Callable[..., Any]] = {
    "_make_skeleton_class": lambda kind, name, bases, attributes, *rest: stub_for_class(
        attributes.get("__module__", ""), name
    ),
    "_make_skeleton_enum": lambda bases, name, qualname, members, module, *rest: stub_for_class(module, qualname),
    "_class_setstate": lambda cls, state: cls,
}
# Those for by-value functions, such as the methods of these classes. A function's outline has its code and variables.
_FUNCTION_BUILDERS: dict[str, Callable[..., Any]] = {
    "_builtin_type": lambda name: stub_for_class("types", name),
    "_function_setstate": PickleOutline.__setstate__,
}


class _OutlineUnpickler(pickle.Unpickler):
    """Imports only standard library types, so that the result is the same on every node."""

    def __init__(self, data: bytes, replacements: Mapping[ModuleAndName, Any] = {}) -> None:
        super().__init__(io.BytesIO(data))
        self._replacements = replacements

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) in self._replacements:
            return self._replacements[module, name]
        if name in _STANDARD_TYPES.get(module, ()):
            return super().find_class(module, name)
        if module == "cloudpickle.cloudpickle" and name in _CLASS_BUILDERS:
            return _CLASS_BUILDERS[name]
        is_function_builder = module == "cloudpickle.cloudpickle" and name in _FUNCTION_BUILDERS
        if is_function_builder and not APPLY_CONTEXT.predates(COMPARISON_RULES):
            return _FUNCTION_BUILDERS[name]
        if module in _PATH_MODULES and name in _PURE_PATHS and not APPLY_CONTEXT.predates(COMPARISON_RULES):
            return _PURE_PATHS[name]
        if name == "scalar" and module.startswith("numpy."):
            return _numpy_scalar
        if module == OLDER_WORKER_SCRIPT and not APPLY_CONTEXT.predates(WORKER_SCRIPT_RULES):
            module = "__main__"
        return stub_for_class(*stored_name(module, name))  # a value equals the one that an earlier version pickled


class _NumberUnpickler(_OutlineUnpickler):
    """Also unpickles NumPy scalars and arrays, for arithmetic."""

    def find_class(self, module: str, name: str) -> Any:
        if module.partition(".")[0] != "numpy":
            return super().find_class(module, name)
        try:
            return pickle.Unpickler.find_class(self, module, name)
        except ImportError as error:
            raise ClassNotLoadable(
                f"a command does arithmetic on arrays, but this node cannot import numpy ({error})"
            ) from error


def number(value: Any) -> Any:
    """Unpickle a stored value for arithmetic: a number, a date or time, or a NumPy array."""
    return _NumberUnpickler(value.data).load() if type(value) is Sealed else value


def same(held: Any, expected: Any) -> bool:
    """Return whether two values are equal. Never raises.

    Standard types are compared with ``==``. Other objects are equal if they have the same class and content. This
    includes arrays and data frames, for which ``==`` is elementwise.
    """
    replacements: Mapping[ModuleAndName, Any] = {}
    if type(held) is Sealed and type(expected) is Sealed:
        if not APPLY_CONTEXT.predates(ENUM_NAME_RULES):
            expected, replacements = _with_enum_builders(expected)
        if held.data == expected.data:
            return True
    if type(held) is Sealed or type(expected) is Sealed:
        held, expected = _comparable_form(held, replacements), _comparable_form(expected, replacements)
    try:
        differ = held != expected
        if isinstance(differ, bool) or getattr(differ, "shape", None) == ():  # NumPy has its own bool type
            return not differ
    except Exception:
        pass
    try:
        return type(held) is type(expected) and digest_of(held) == digest_of(expected)
    except Exception:
        return False


def _with_enum_builders(expected: Sealed) -> tuple[Sealed, Mapping[ModuleAndName, Any]]:
    """Return the value without the names of its enum members, and the functions that build them by name."""
    from rayraft.machine.formats.enum_names import MEMBERS_TAG, member_builders

    data, pickled_values = split_trailer(expected.data, MEMBERS_TAG)
    values = _comparable_form(Sealed(pickled_values), {}) if pickled_values else None
    return Sealed(data), member_builders(values, stub_for_class) if type(values) is dict else {}


def _comparable_form(value: Any, replacements: Mapping[ModuleAndName, Any]) -> Any:
    """Return a value in a form that every node can build, with `PickleOutline` for nonstandard objects.

    Values stored by a version without `Sealed` are live objects.
    """
    try:
        data = value.data if type(value) is Sealed else dumps_without_source(value)
        return _OutlineUnpickler(data, replacements).load()
    except Exception:  # equal only to identical bytes
        return value
