"""Keep the bytecode of another minor version of Python, which can crash the interpreter, out of unpickled values.

Older pickles do not record their version, so `is_native` looks at the code itself. `GuardedUnpickler` gives a function
with foreign code the first of these that exists:

1. The code of its stored source (`stored_source`).
2. That of its namesake in the program that opens the data (`rayraft.machine.formats.older_functions`).
3. A placeholder, which keeps the stored code and raises when it is called (`rayraft.machine.formats.foreign_code`).
"""

import io
import opcode
import pickle
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import cache, partial
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from rayraft.machine.code.modules import Sources
from rayraft.machine.pickling import cloudpickle_private
from rayraft.machine.pickling.generated_methods import DATACLASS_MARKERS, generate_methods, is_generated, marker_class
from rayraft.machine.pickling.stored_source import (
    PLACEHOLDER_NAMES,
    is_placeholder,
    load_code,
    load_code_without_source,
)

if TYPE_CHECKING:  # only a process that meets foreign code imports it
    from rayraft.machine.formats.older_functions import Supplier

CLOUDPICKLE_MARKER: Final = b"cloudpickle"  # appears in every pickle that contains code, or a class by value
_ARGUMENT_COUNT, _BYTECODE, _CONSTANTS, _NAMES = 18, 6, 7, 8  # of the arguments of `CodeType`
stored_programs: Final[WeakKeyDictionary[type, Sources]] = WeakKeyDictionary()  # each loaded class of the group


class _OpeningProgram:
    """On a node, the (class, args, kwargs) that were passed to `start`. They are loaded only if code is missing."""

    def __init__(self) -> None:
        self.pickled = b""
        self._loaded: dict[bytes, Any] = {}

    def load(self) -> Any:
        if self.pickled not in self._loaded:
            self._loaded[self.pickled] = ()  # it may have foreign code itself
            with suppress(Exception):  # it may need modules that the stored ones hide
                self._loaded[self.pickled] = guarded_loads(self.pickled)
        return self._loaded[self.pickled]


OPENING_PROGRAM: Final = _OpeningProgram()


def is_native(arguments: Sequence[Any]) -> bool:
    """Return whether this version of Python can have compiled the code with these arguments for `CodeType`."""
    if len(arguments) != _ARGUMENT_COUNT:
        return False
    bytecode = arguments[_BYTECODE]
    if not any(bytecode):  # the code of an extension's function has no instructions
        return True
    return opcode.opmap["RESUME"] in bytecode[::2] and _instructions_pattern().fullmatch(bytecode) is not None


@cache
def _instructions_pattern() -> re.Pattern[bytes]:
    """Match this version's instructions: an opcode, an argument, and the zeroed cache entries of that opcode."""
    entries = vars(opcode)["_inline_cache_entries"]
    by_size: dict[int, bytes] = {}
    for name, number in opcode.opmap.items():
        if 0 < number < 256:  # the others are a cache entry, and what only the compiler uses
            size = entries.get(name, 0)
            by_size[size] = by_size.get(size, b"") + b"\\x%02x" % number
    choices = [b"[%b].\\x00{%d}" % (numbers, 2 * size) for size, numbers in sorted(by_size.items())]
    return re.compile(b"(?s)(?:%b)*" % b"|".join(choices))


class _CodeBuilder:
    """Replaces `CodeType`, and cloudpickle's helpers that use its results, in one pickle."""

    def __init__(self, sources: Sources | None, program: Iterable[Any]) -> None:
        self._sources, self._program = sources, program
        self._loaded: dict[int, tuple[CodeType, CodeType]] = {}  # the pickle's code and its replacement, by ID
        self._generated: set[FunctionType] = set()  # the foreign methods that this Python can generate again
        self.supplier: Supplier | None = None  # once there is foreign code

    def __call__(self, *arguments: Any) -> CodeType:
        has_placeholder = any(type(each) is CodeType and is_placeholder(each) for each in arguments[_CONSTANTS])
        if is_native(arguments) and not has_placeholder and arguments[_NAMES][:2] != PLACEHOLDER_NAMES:
            return CodeType(*arguments)
        from rayraft.machine.formats.foreign_code import make_placeholder
        from rayraft.machine.formats.older_functions import Supplier

        self.supplier = self.supplier or Supplier(
            self._sources or {}, self._program, stored_programs, OPENING_PROGRAM.load
        )
        return make_placeholder(arguments, is_in_group_class=self._sources is not None)

    # A pickle may also refer to the type without calling it, as in an annotation.
    def __instancecheck__(self, instance: Any) -> bool:
        return isinstance(instance, CodeType)

    def __reduce__(self) -> tuple[Any, ...]:
        return cloudpickle_private.builtin_type, ("CodeType",)

    def builtin_type(self, original: Callable[[str], Any], name: str) -> Any:
        return self if name == "CodeType" else original(name)

    def make_function(self, original: Callable[..., Any], code: CodeType, variables: dict[str, Any], *rest: Any) -> Any:
        if (loaded := self._loaded.get(id(code))) is not None:
            return original(loaded[1], variables, *rest)
        if not is_placeholder(code):
            return original(load_code_without_source(code, variables), variables, *rest)
        function = original(code, variables, *rest)
        if is_generated(code.co_qualname, variables):
            self._generated.add(function)
        return function

    def set_function_state(self, original: Callable[..., Any], function: FunctionType, state: Any) -> None:
        if self._generated and self._is_generated(state[0].get("__wrapped__")):  # a dataclass's ``__repr__``
            self._generated.add(function)
        variables = state[1]["__globals__"]
        variables.update({name: CodeType for name, value in variables.items() if value is self})
        original(function, state)
        if self.supplier is not None and is_placeholder(function.__code__):
            self.supplier.supply(function)

    def set_class_state(self, original: Callable[..., Any], target: Any, state: Any) -> Any:
        """The same helper also gives a code object its source."""
        if not isinstance(target, type):
            if (code := load_code(None if is_placeholder(target) else target, state[1])) is not None:
                self._loaded[id(target)] = target, code
            return target
        if self._generated:
            generate_methods(target, state[0], self._is_generated)
        if self.supplier is not None:
            from rayraft.machine.formats.older_classes import add_current_attributes

            add_current_attributes(target, state[0])
        return original(target, state)

    def _is_generated(self, value: Any) -> bool:
        return type(value) is FunctionType and value in self._generated


# What is called in place of each helper of cloudpickle, with a builder and that helper.
_GUARDED_HELPERS: Final[dict[str, Callable[..., Any]]] = {
    "_builtin_type": _CodeBuilder.builtin_type,
    "_make_function": _CodeBuilder.make_function,
    "_function_setstate": _CodeBuilder.set_function_state,
    "_class_setstate": _CodeBuilder.set_class_state,
}


class GuardedUnpickler(pickle.Unpickler):
    """Never builds foreign bytecode. Every unpickler of stored data derives from it.

    Before loading, set ``program`` to further functions and classes in which to look for namesakes. If the pickle is a
    group's class, set ``class_sources`` to the sources that were stored with it.
    """

    program: Iterable[Any] = ()
    class_sources: Sources | None = None
    _builder: _CodeBuilder | None = None

    @property
    def has_foreign_code(self) -> bool:
        return self._builder is not None and self._builder.supplier is not None

    @property
    def has_code_from_program(self) -> bool:
        """Whether a loaded function runs code that the next program to open the data may define differently."""
        supplier = None if self._builder is None else self._builder.supplier
        return supplier is not None and supplier.has_used_program

    def find_class(self, module: str, name: str) -> Any:
        if name == "ForwardRef" and module == "typing":  # its module until Python 3.13
            from rayraft.machine.formats.older_classes import OlderForwardRef

            return OlderForwardRef
        try:
            found = super().find_class(module, name)
        except AttributeError:
            if module == "dataclasses" and name in DATACLASS_MARKERS:
                return marker_class(name)
            if not (self.has_foreign_code and module in sys.stdlib_module_names):
                raise
            from rayraft.machine.formats.foreign_code import missing_name_placeholder

            return missing_name_placeholder(name)
        is_helper = name in _GUARDED_HELPERS and "cloudpickle" in module  # Ray has a copy of that library
        return self._guard_helper(name, found) if is_helper else found

    def _guard_helper(self, name: str, original: Callable[..., Any]) -> Any:
        if self._builder is None:
            self._builder = _CodeBuilder(self.class_sources, self.program)
        return partial(_GUARDED_HELPERS[name], self._builder, original)


def guarded_loads(data: bytes) -> Any:
    """Unpickle stored data like `pickle.loads`, without building foreign bytecode."""
    return GuardedUnpickler(io.BytesIO(data)).load()
