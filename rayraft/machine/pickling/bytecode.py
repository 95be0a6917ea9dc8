"""Keep the bytecode of another minor version of Python, which can crash the interpreter, out of unpickled values.

Stored pickles do not record their version, so `is_native` looks at the code itself. Foreign code is often not needed:
it belongs to the definition of a class that the reader replaces with its own. So `GuardedUnpickler` first loads stubs
in its place, and refuses the value only if a stub is called, or is still in use at the end.
"""

import gc
import io
import opcode
import pickle
import re
import sys
import weakref
from collections.abc import Callable, Sequence
from functools import cache, partial
from types import CodeType, FunctionType
from typing import Any, Final, NamedTuple, NoReturn

from rayraft.errors import RayraftError, Unreadable
from rayraft.machine.pickling import cloudpickle_private

CLOUDPICKLE_MARKER: Final = b"cloudpickle"  # appears in every pickle that contains code, or a class by value
# The arguments of `CodeType`. Python 3.11 has added two, and has moved none of these.
_ARGUMENT_COUNT: Final = 18 if sys.version_info >= (3, 11) else 16
_POSITIONAL, _KEYWORD_ONLY, _BYTECODE, _CONSTANTS, _NAMES, _VARIABLES, _NAME = 0, 2, 6, 7, 8, 9, 11
_OUTLINE_ATTRIBUTE: Final = "__rayraft_outline__"


def is_native(arguments: Sequence[Any]) -> bool:
    """Return whether this version of Python can have compiled the code with these arguments for `CodeType`.

    This is exact for all pairs of versions from 3.10 to 3.14, except that 3.11 and 3.12 number most opcodes alike.
    A short function that reads no global or attribute can be valid in both.
    """
    if len(arguments) != _ARGUMENT_COUNT:
        return False
    if sys.version_info < (3, 11):
        return True
    bytecode = arguments[_BYTECODE]
    if not any(bytecode):  # the code of an extension's function has no instructions
        return True
    return opcode.opmap["RESUME"] in bytecode[::2] and _instructions_pattern().fullmatch(bytecode) is not None


@cache
def _instructions_pattern() -> re.Pattern[bytes]:
    """Match this version's instructions: an opcode, an argument, and the zeroed cache entries of that opcode."""
    entries = vars(opcode)["_inline_cache_entries"]  # a list before Python 3.13
    by_size: dict[int, bytes] = {}
    for name, number in opcode.opmap.items():
        if 0 < number < 256:  # the others are a cache entry, and what only the compiler uses
            size = entries[number] if isinstance(entries, list) else entries.get(name, 0)
            by_size[size] = by_size.get(size, b"") + b"\\x%02x" % number
    choices = [b"[%b].\\x00{%d}" % (numbers, 2 * size) for size, numbers in sorted(by_size.items())]
    return re.compile(b"(?s)(?:%b)*" % b"|".join(choices))


class CodeOutline(NamedTuple):
    """What every version of Python derives alike from a function's source."""

    parameters: tuple[str, ...]
    names: frozenset[str]  # of globals and attributes, including those in nested functions and comprehensions


class _ForeignCode:
    """Stands for a code object that is not built."""

    def __init__(self, arguments: Sequence[Any]) -> None:
        self.__name__ = arguments[_NAME]
        self.outline = _outline(arguments)


def _outline(arguments: Sequence[Any]) -> CodeOutline:
    nested = [outline.names for outline in map(_outline_of_constant, arguments[_CONSTANTS]) if outline is not None]
    parameters = arguments[_VARIABLES][: arguments[_POSITIONAL] + arguments[_KEYWORD_ONLY]]
    return CodeOutline(parameters, frozenset(arguments[_NAMES]).union(*nested))


def _outline_of_constant(constant: Any) -> CodeOutline | None:
    if type(constant) is CodeType:
        _, arguments = cloudpickle_private.code_reduce(constant)
        return _outline(arguments)
    return constant.outline if type(constant) is _ForeignCode else None


def function_outline(function: Any) -> CodeOutline | None:
    """Return the outline of a function, or of the one that a stub stands for. Return None for another object."""
    if type(function) is not FunctionType:
        return None
    stored = vars(function).get(_OUTLINE_ATTRIBUTE)
    return _outline_of_constant(function.__code__) if stored is None else CodeOutline(*stored)


def _describe_refusal(name: str) -> str:
    here = f"{sys.version_info.major}.{sys.version_info.minor}"
    return (
        f"the stored data contains {name} as the bytecode of another version of Python, which Python {here} cannot "
        "run. The data is intact. Open it with the version that wrote it, and store it again as plain data, or with "
        "its functions and classes in a module instead of a script"
    )


def _make_stub(refusal: type[RayraftError], message: str) -> Any:
    def stub(*args: Any, **kwargs: Any) -> NoReturn:
        raise refusal(message)

    return stub


_STUB_CODE: Final = _make_stub(Unreadable, "").__code__


def name_function_stub(stub: FunctionType, state: tuple[Any, dict[str, Any]]) -> None:
    """Take only the names from a function's pickled state."""
    stub.__module__, stub.__qualname__ = state[1]["__module__"], state[1]["__qualname__"]


class _CodeBuilder:
    """Replaces `CodeType` in one pickle. ``stubs`` refers to all that stands for foreign code and functions."""

    def __init__(self, refusal: type[RayraftError]) -> None:
        self.refusal = refusal
        self.stubs: list[weakref.ref[Any]] = []

    def __call__(self, *arguments: Any) -> Any:
        if is_native(arguments) and _ForeignCode not in map(type, arguments[_CONSTANTS]):
            return CodeType(*arguments)
        code = _ForeignCode(arguments)
        self.stubs.append(weakref.ref(code))
        return code

    # A pickle may also refer to the type without calling it, as in an annotation.
    def __instancecheck__(self, instance: Any) -> bool:
        return isinstance(instance, CodeType)

    def __reduce__(self) -> tuple[Any, ...]:
        return cloudpickle_private.builtin_type, ("CodeType",)

    def builtin_type(self, original: Callable[[str], Any], name: str) -> Any:
        return self if name == "CodeType" else original(name)

    def make_function(self, original: Callable[..., Any], code: Any, *rest: Any) -> Any:
        if type(code) is not _ForeignCode:
            return original(code, *rest)
        stub = self.add_stub(code.__name__)
        setattr(stub, _OUTLINE_ATTRIBUTE, tuple(code.outline))
        return stub

    def add_stub(self, name: str) -> Any:
        stub = _make_stub(self.refusal, _describe_refusal(name))
        stub.__name__ = stub.__qualname__ = name
        self.stubs.append(weakref.ref(stub))
        return stub

    def set_function_state(self, original: Callable[..., Any], function: FunctionType, state: Any) -> None:
        if function.__code__ is _STUB_CODE:
            name_function_stub(function, state)
            return
        variables = state[1]["__globals__"]
        variables.update({name: CodeType for name, value in variables.items() if value is self})
        original(function, state)

    def stub_in_use(self) -> str:
        """Return the name of a stub that still exists, or an empty string."""
        for generation in range(3):  # only a class that nothing needs, or a refusal, takes a collection
            if all(reference() is None for reference in self.stubs):
                return ""
            gc.collect(generation)
        stubs = [stub for reference in self.stubs if (stub := reference()) is not None]
        return str(getattr(stubs[0], "__qualname__", stubs[0].__name__)) if stubs else ""


_GUARDED_HELPERS: Final[dict[str, Callable[..., Any]]] = {
    "_builtin_type": _CodeBuilder.builtin_type,
    "_make_function": _CodeBuilder.make_function,
    "_function_setstate": _CodeBuilder.set_function_state,
}


class GuardedUnpickler(pickle.Unpickler):
    """Raises ``refusal`` for a value that needs foreign bytecode. Every unpickler of stored data derives from it."""

    refusal: type[RayraftError] = Unreadable
    _builder: _CodeBuilder | None = None

    @property
    def has_foreign_code(self) -> bool:
        return self._builder is not None and bool(self._builder.stubs)

    def load(self) -> Any:
        value = super().load()
        self.check_code()
        return value

    def find_class(self, module: str, name: str) -> Any:
        try:
            found = super().find_class(module, name)
        except AttributeError:
            if self._builder is None or not self._builder.stubs or module not in sys.stdlib_module_names:
                raise
            return self._builder.add_stub(name)  # such as a method that only that version gives to dataclasses
        is_helper = name in _GUARDED_HELPERS and "cloudpickle" in module  # Ray has a copy of that library
        return self._guard_helper(name, found) if is_helper else found

    def _guard_helper(self, name: str, original: Callable[..., Any]) -> Any:
        if self._builder is None:
            self._builder = _CodeBuilder(self.refusal)
        return partial(_GUARDED_HELPERS[name], self._builder, original)

    def check_code(self) -> None:
        """Raise ``refusal`` if the loaded value, which the caller must hold, contains foreign code."""
        if self.has_foreign_code and (name := self._stub_in_use()):
            raise self.refusal(_describe_refusal(name))

    def _stub_in_use(self) -> str:
        assert self._builder is not None
        self.memo.clear()
        return self._builder.stub_in_use()


def guarded_loads(data: bytes) -> Any:
    """Unpickle stored data like `pickle.loads`. Raise Unreadable if it needs foreign bytecode."""
    return GuardedUnpickler(io.BytesIO(data)).load()
