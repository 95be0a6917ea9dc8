"""Hold the bytecode of another version of Python that was stored without its source.

Such bytecode can crash the interpreter, so it is never built. A placeholder takes its place: ordinary code with the
same variables, which has the stored code in a constant and raises when it is called. A function with a placeholder can
be stored again without losing anything. `rayraft.machine.formats.older_functions` looks for code to replace it.
"""

import inspect
import keyword
import opcode
import pickle
import sys
from collections.abc import Iterator, Sequence
from functools import lru_cache
from types import CodeType
from typing import Any, Final, NamedTuple, NoReturn

from rayraft.errors import ClassNotLoadable, Unreadable
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.pickling import cloudpickle_private
from rayraft.machine.wire.requests import MISSING_CODE_RULES

_MARKER: Final = b"rayraft: foreign code\0"  # starts the constant of a placeholder
_STORED_AS_BYTECODE: Final = "was stored as the bytecode of another version of Python"
_CONSTANTS: Final = 7  # their position among the arguments of `CodeType`
_ARGUMENT_COUNT_3_10: Final = 16
# Since Python 3.14, a small integer is the argument of an instruction. The number of RESUME tells that version.
_RESUME_3_14, _LOAD_SMALL_INT_3_14 = 128, 94
_EARLIER_RESUMES: Final = frozenset({149, 151})
_DATACLASS_METHODS: Final = {f"__{name}__" for name in "init repr eq lt le gt ge hash setattr delattr".split()}  # noqa: SIM905
_NAMED_TUPLE_VARIABLES: Final = frozenset({"repr_fmt", "tuple_new", "_map", "_zip", "_tuple"})
_TEMPLATE: Final = """
def enclosing({free}):
    def placeholder(*__args, **__kwargs):
        __import__({module!r}, fromlist=["refuse_foreign_code"]).refuse_foreign_code({marker!r})
        return [{names}]
"""


class Outline(NamedTuple):
    """What every version of Python derives alike from a function's source, including its nested functions."""

    parameters: tuple[str, ...]
    names: frozenset[str]  # of globals and attributes
    constants: frozenset[str]


class StoredCode:
    """The arguments for `CodeType` in any version of Python. Each nested code object is a list of its arguments."""

    def __init__(self, arguments: Sequence[Any], *, is_native: bool = False, is_in_group_class: bool = False) -> None:
        self.arguments = _with_constants(arguments, map(_as_plain_data, arguments[_CONSTANTS]))
        self._is_native = is_native
        self.is_in_group_class = is_in_group_class
        self.name: str = arguments[11]
        self.names: tuple[str, ...] = arguments[8]
        self.free_variables: tuple[str, ...] = arguments[-2]
        self.parameters: tuple[str, ...] = arguments[9][: arguments[0] + arguments[2]]
        has_qualified_name = len(arguments) > _ARGUMENT_COUNT_3_10
        self.qualified_name: str = arguments[12] if has_qualified_name else ""
        self.line: int = arguments[13 if has_qualified_name else 12]

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as the original code object, which the Python that wrote it can still run."""
        constants = (StoredCode(each) if type(each) is list else each for each in self.arguments[_CONSTANTS])
        return CodeType, _with_constants(self.arguments, constants)

    def outline(self) -> Outline:
        parts = [*self._parts()]
        names = {name for part in parts for name in part.names if not name.startswith("__")}
        constants = {repr(value) for part in parts for value in part._constants()}
        return Outline(self.parameters, frozenset(names), frozenset(constants))

    def _parts(self) -> Iterator[StoredCode]:
        yield self
        for constant in self.arguments[_CONSTANTS]:
            if type(constant) is list:
                yield from StoredCode(constant, is_native=self._is_native)._parts()

    def _constants(self) -> Iterator[Any]:
        """Yield the literals, without the docstring. Each version groups them into other constants."""
        flags, bytecode, constants = self.arguments[5:8]
        if not flags & inspect.CO_OPTIMIZED:  # each version adds others to the body of a class
            return
        opcodes = bytecode[::2]
        has_small_ints = _RESUME_3_14 in opcodes and _EARLIER_RESUMES.isdisjoint(opcodes)
        has_docstring = flags & inspect.CO_HAS_DOCSTRING if has_small_ints else not self.name.startswith("<")
        pending = [*constants[1 if has_docstring else 0 :]]
        if has_small_ints:
            load = opcode.opmap["LOAD_SMALL_INT"] if self._is_native else _LOAD_SMALL_INT_3_14
            pending += [argument for code, argument in zip(opcodes, bytecode[1::2], strict=True) if code == load]
        for value in pending:  # grows during iteration
            if type(value) in (tuple, frozenset):
                pending += value
            elif type(value) is slice:
                pending += value.start, value.stop, value.step
            elif type(value) is bytes or (type(value) is str and "<locals>" not in value):  # 3.10 has such names here
                yield value
            elif type(value) in (int, float) and self.name != "__annotate__":
                yield abs(value)  # a negative literal may leave the positive one behind


def _with_constants(arguments: Sequence[Any], constants: Any) -> tuple[Any, ...]:
    return *arguments[:_CONSTANTS], tuple(constants), *arguments[_CONSTANTS + 1 :]


def _as_plain_data(constant: Any) -> Any:
    return [*describe(constant).arguments] if type(constant) is CodeType else constant


def describe(code: CodeType) -> StoredCode:
    """Return the code that a placeholder stands for, or else the description of the code itself."""
    return _held_in(code.co_consts) or StoredCode(cloudpickle_private.code_reduce(code)[1], is_native=True)


def _held_in(constants: Sequence[Any]) -> StoredCode | None:
    for constant in constants:
        if type(constant) is bytes and constant.startswith(_MARKER) and constant != _MARKER:
            arguments, is_in_group_class = pickle.loads(constant.removeprefix(_MARKER))
            return StoredCode(arguments, is_in_group_class=is_in_group_class)
    return None


def make_placeholder(arguments: Sequence[Any], *, is_in_group_class: bool = False) -> CodeType:
    """Return the placeholder for foreign arguments of `CodeType`, which may be those of an earlier placeholder."""
    stored = _held_in(arguments[_CONSTANTS]) or StoredCode(arguments)
    template = _template(stored.free_variables, stored.outline().names)
    held = _MARKER + pickle.dumps((stored.arguments, is_in_group_class), 5)
    constants = tuple(held if each == _MARKER else each for each in template.co_consts)
    name = stored.qualified_name or _scope_in_python_3_10(stored) + stored.name
    return template.replace(co_consts=constants, co_name=stored.name, co_qualname=name)


def _scope_in_python_3_10(stored: StoredCode) -> str:
    """That version's code has no qualified name, by which the generated methods of a class are recognized."""
    if stored.line == 2 and stored.name in _DATACLASS_METHODS:
        return "__create_fn__.<locals>."
    return "" if _NAMED_TUPLE_VARIABLES.isdisjoint(stored.free_variables) else "namedtuple.<locals>."


@lru_cache(maxsize=1024)
def _template(free_variables: tuple[str, ...], names: frozenset[str]) -> CodeType:
    """It mentions the stored code's names, because a function is pickled with only the globals that it mentions."""
    used = sorted({*free_variables, *names})
    mentioned = [name for name in used if name.isidentifier() and not keyword.iskeyword(name)]
    text = _TEMPLATE.format(free=", ".join(free_variables), names=", ".join(mentioned), module=__name__, marker=_MARKER)
    code = compile(text, "<bytecode of another Python>", "exec", dont_inherit=True)
    while code.co_name != "placeholder":
        code = next(each for each in code.co_consts if type(each) is CodeType)
    return code


def refuse_foreign_code(held: bytes) -> NoReturn:
    """Placeholders call this. A node stops if it lacks its class, or code that a logged command has run before."""
    stored = _held_in([held])
    assert stored is not None
    stops_node = stored.is_in_group_class or APPLY_CONTEXT.predates(MISSING_CODE_RULES)
    raise (ClassNotLoadable if stops_node else Unreadable)(describe_missing(stored.qualified_name or stored.name))


class UnreadableValue:
    """Stands in a result for a stored value whose unpickling calls a placeholder. Any use raises Unreadable."""

    def __init__(self, reason: str) -> None:
        self._reason = reason

    def __repr__(self) -> str:
        return "<a value that needs the bytecode of another version of Python>"

    def _refuse(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise Unreadable(self._reason)

    __getattr__ = __call__ = __bool__ = __eq__ = __hash__ = __iter__ = __getitem__ = __reduce_ex__ = _refuse


def is_about_missing_code(error: Unreadable) -> bool:
    return _STORED_AS_BYTECODE in str(error)


def describe_missing(name: str) -> str:
    return (
        f"{name} {_STORED_AS_BYTECODE}, which Python "
        f"{sys.version_info.major}.{sys.version_info.minor} cannot run, and this program does not define it as it was. "
        "The data is intact. Open it with the unedited script or notebook, or store that value again. Otherwise, take "
        "a copy of the data from before the upgrade, and replace the value under rayraft 2.0.0 and the old Python with "
        "plain data or a function from a module"
    )


def missing_name_placeholder(name: str) -> Any:
    """Stand in for what only another version's standard library has, such as a method that it gives to dataclasses."""

    def missing(*args: Any, **kwargs: Any) -> NoReturn:
        raise Unreadable(describe_missing(name))

    return missing
