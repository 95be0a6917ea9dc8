"""Give a function that another version of Python stored without source the code of its namesake.

Only the code is replaced. The function keeps its stored globals, closure and defaults. The namesake comes from the
first of these that has one:

1. The sources that the group has stored with its classes. They are compiled, and never run.
2. The program that opens the data: the class passed to `start`, the group's classes, and this process's script.
3. The installed module, as for the wrapper that a library's decorator has made.

A namesake must have the same `Outline`, which tells lambdas apart and shows most edits. Only a top-level function in a
value may have been edited. A top-level lambda has no name, so only its line in a stored source identifies it.
"""

import importlib.util
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, lru_cache
from types import CodeType, FunctionType, MethodType
from typing import Any, NamedTuple, cast

from rayraft.machine.code.functions import closure_values, nested_code_objects, underlying_functions, used_globals
from rayraft.machine.code.modules import MAIN_MODULE, Sources, main_source
from rayraft.machine.formats.foreign_code import StoredCode, describe
from rayraft.machine.pickling import cloudpickle_private
from rayraft.machine.pickling.stored_source import is_placeholder

_TOP_LEVEL_LAMBDA = "<lambda>"
_GENERATED_BY_DATACLASS = "__create_fn__."
_MAX_SEARCHED_ITEMS = 1_000  # of a container, which may be a table of functions


class Namesake(NamedTuple):
    code: CodeType
    function: FunctionType | None = None  # the one that has this code, or the code around it


class Supplier:
    """Finds the code for the functions of one pickle. ``sources`` were stored with it, and ``program`` opens it.

    ``classes`` has the group's classes with their stored sources, and ``load_given`` returns what `start` has sent.
    """

    def __init__(
        self, sources: Sources, program: Iterable[Any], classes: Mapping[type, Sources], load_given: Callable[[], Any]
    ) -> None:
        self._sources, self._program, self._classes, self._load_given = sources, program, classes, load_given
        self.has_used_program = False  # whether a function has code that was not stored with it

    def supply(self, function: FunctionType) -> None:
        """Replace a function's placeholder, if there is code for it."""
        stored = describe(function.__code__)
        module = function.__globals__.get("__name__") or ""
        name = _qualified_name(stored, function)
        if name.startswith(_GENERATED_BY_DATACLASS):
            return
        for sources in (self._sources, *reversed([*self._classes.values()])):
            namesakes = _in_text(sources[module].text) if module in sources else []
            if name == _TOP_LEVEL_LAMBDA:
                namesakes = [each for each in namesakes if each.code.co_firstlineno == stored.line]
            if (found := _unedited(stored, _with_name(namesakes, stored, function))) is not None:
                function.__code__ = found.code
                self.has_used_program |= sources is not self._sources
                return
        if name != _TOP_LEVEL_LAMBDA and (found := self._from_program(stored, module, function)) is not None:
            function.__code__ = found.code
            self.has_used_program |= found.function is not None or module == MAIN_MODULE

    def _from_program(self, stored: StoredCode, module: str, function: FunctionType) -> Namesake | None:
        live = [_with_name(each.get(module, ()), stored, function) for each in self._live_code]
        for namesakes in live:
            if (found := _unedited(stored, namesakes)) is not None:
                return found
        installed = _with_name(_in_text(_installed_source(module)), stored, function)
        if (found := _unedited(stored, installed)) is not None:
            return found
        if not _may_differ(stored, function):
            return None
        for found in (each for namesakes in live for each in namesakes):
            if found.function is not None and describe(found.code).parameters == stored.parameters:
                for name, value in used_globals(cast("FunctionType", found.function)).items():
                    function.__globals__.setdefault(name, value)
                return found
        return None

    @cached_property
    def _live_code(self) -> list[dict[str, list[Namesake]]]:
        """The code of each program that may have namesakes, by module."""
        script = vars(sys.modules[MAIN_MODULE]).values() if MAIN_MODULE in sys.modules else ()
        programs = [self._program, self._load_given(), *([cls] for cls in reversed([*self._classes])), script]
        return [*map(_code_by_module, programs)]


def _qualified_name(stored: StoredCode, function: FunctionType) -> str:
    """The code of Python 3.10 lacks it. That of the function may have been copied from one that it wraps."""
    is_own = function.__qualname__.rpartition(".")[2] == stored.name
    return stored.qualified_name or (function.__qualname__ if is_own else "")


def _with_name(namesakes: Iterable[Namesake], stored: StoredCode, function: FunctionType) -> list[Namesake]:
    name = _qualified_name(stored, function)

    def fits(code: CodeType, owner: FunctionType | None) -> bool:
        if (code.co_name, code.co_freevars) != (stored.name, stored.free_variables):
            return False
        is_generated = owner is not None and owner.__code__ is code and "." not in code.co_qualname
        if is_generated and owner is not None and "." in owner.__qualname__:  # attrs names only the function
            return owner.__qualname__ == function.__qualname__
        return name in ("", code.co_qualname)

    return [each for each in namesakes if fits(*each)]


def _unedited(stored: StoredCode, namesakes: list[Namesake]) -> Namesake | None:
    """Return the only namesake with the stored outline. Among several, the line decides."""
    alike = [each for each in namesakes if describe(each.code).outline() == stored.outline()]
    for group in (alike, [each for each in alike if each.code.co_firstlineno == stored.line]):
        if len({(each.code.co_code, each.code.co_names) for each in group}) == 1:
            return group[0]
    return None


def _may_differ(stored: StoredCode, function: FunctionType) -> bool:
    if stored.name == "__hash__":  # attrs compiles a seed of the process into it
        return True
    return not stored.is_in_group_class and function.__qualname__ == stored.name


@lru_cache(maxsize=32)
def _in_text(text: str | None) -> list[Namesake]:
    try:
        module = compile(text or "", "<stored source>", "exec", dont_inherit=True)
    except SyntaxError, ValueError:  # it may need the old Python
        return []
    return [*map(Namesake, nested_code_objects(module))]


def _installed_source(module: str) -> str | None:
    if module == MAIN_MODULE:  # a function may be defined after the statement that opens the data, or inside another
        return None if (script := main_source()) is None else script.text
    with suppress(Exception):  # the module may be missing, or its loader may have no source
        spec: Any = importlib.util.find_spec(module)
        return spec.loader.get_source(module)  # type: ignore[no-any-return]
    return None


def _code_by_module(roots: Iterable[Any]) -> dict[str, list[Namesake]]:
    found: dict[str, list[Namesake]] = {}
    for function in functions_reached_from(roots):
        if not is_placeholder(function.__code__):
            namesakes = found.setdefault(function.__globals__.get("__name__") or "", [])
            namesakes += [Namesake(code, function) for code in nested_code_objects(function.__code__)]
    return found


def functions_reached_from(roots: Iterable[Any]) -> Iterator[FunctionType]:
    """Yield the functions among ``roots`` that are pickled by value, and those that they and their classes use."""
    pending, seen = [*roots], set[int]()
    for value in pending:  # grows during iteration
        if id(value) in seen:
            continue
        seen.add(id(value))
        with suppress(Exception):  # a script's variable may raise anything when it is inspected
            pending += _parts_of(value)
        if type(value) is FunctionType and _is_by_value(value):
            yield value


def _is_by_value(value: type | FunctionType) -> bool:
    return value.__module__ != "builtins" and not cloudpickle_private.should_pickle_by_reference(value)


def _parts_of(value: Any) -> Iterable[Any]:
    kind = type(value)
    if issubclass(kind, type):
        return [*value.__bases__, *vars(value).values()] if _is_by_value(value) else ()
    if kind is FunctionType:
        if not _is_by_value(value):
            return ()
        used = used_globals(value).values() if value.__globals__.get("__name__") == value.__module__ else ()
        return [*underlying_functions(value), *closure_values(value).values(), *used]
    if kind in (dict, list, tuple):
        return [*(value.values() if kind is dict else value)] if len(value) <= _MAX_SEARCHED_ITEMS else ()
    if kind is MethodType:
        return [value.__func__]
    if kind.__module__ == "dataclasses":
        return [value.default_factory]
    is_wrapper = kind.__module__ in ("builtins", "functools") or "__wrapped__" in vars(value)
    return [kind, *(underlying_functions(value) if is_wrapper else ())]
