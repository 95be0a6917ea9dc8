"""Pickle each by-value function with its source, for other versions of Python and for tracebacks.

The source follows the code object as the call ``_class_setstate(code, ({}, source))``, whose result the pickle drops.
cloudpickle ignores that last item, so any unpickler loads the function, and comparisons of sealed values never see a
file name or a comment. Only `GuardedUnpickler` uses the source, through `load_code`.
"""

import linecache
import weakref
import zlib
from collections.abc import Iterable
from functools import lru_cache
from importlib.util import MAGIC_NUMBER
from types import CodeType, FunctionType
from typing import Any

from rayraft.machine.pickling import cloudpickle_private
from rayraft.machine.pickling.source_text import SourceText, compile_source, find_nested_source, find_source
from rayraft.util.locks import new_rlock
from rayraft.util.per_process import PerProcess

PLACEHOLDER_NAMES = "__import__", "refuse_foreign_code"  # the first that the code of a placeholder uses


def is_placeholder(code: CodeType) -> bool:
    """Return whether code stands for that of another version of Python (`rayraft.machine.formats.foreign_code`)."""
    return code.co_names[:2] == PLACEHOLDER_NAMES


class _ByIdentity[T]:
    """A weak mapping from code objects. Those of two files can be equal, so it compares their IDs."""

    def __init__(self) -> None:
        self._items: dict[int, tuple[weakref.ref[CodeType], T]] = {}

    def get(self, code: CodeType) -> T | None:
        item = self._items.get(id(code))
        return None if item is None else item[1]

    def add(self, code: CodeType, value: T) -> T:
        key, items = id(code), self._items
        return items.setdefault(key, (weakref.ref(code, lambda _: items.pop(key, None)), value))[1]


class _CodeWithSource:
    """Unpickles as a code object."""

    def __init__(self, code: CodeType, source: SourceText) -> None:
        self._reduced = cloudpickle_private.code_reduce(code)
        self._source = tuple(source)

    def __reduce__(self) -> tuple[Any, ...]:
        return *self._reduced, ({}, self._source), None, None, cloudpickle_private.class_setstate


_pickled_forms = _ByIdentity[_CodeWithSource]()
_outer_sources = _ByIdentity[SourceText]()  # of loaded code: the source of the function that it is, or is part of
_sent_sources: dict[str, set[SourceText]] = {}  # by file name
_shown_lines: dict[str, dict[int, str]] = {}  # what `linecache` has been given, by file name and line number
_linecache_lock = PerProcess(new_rlock)


class WithSource:
    """A mixin for the pickler of cloudpickle, or of Ray's copy of it."""

    def _function_getnewargs(self, function: FunctionType) -> tuple[Any, ...]:
        code, *rest = super()._function_getnewargs(function)  # type: ignore[misc]
        if is_placeholder(code):
            from rayraft.machine.formats.foreign_code import describe

            return describe(code), *rest
        if (pickled := _pickled_forms.get(code)) is None:
            pickled = _pickled_forms.add(code, _CodeWithSource(code, source_of(function)))
        return pickled, *rest


def source_of(function: FunctionType) -> SourceText:
    code = function.__code__
    if (outer := _outer_sources.get(code)) is not None:
        return find_nested_source(code, outer)
    for outer in [*_sent_sources.get(code.co_filename, ())]:
        is_inside = outer.line <= code.co_firstlineno <= outer.line + outer.text.count("\n")
        if is_inside and (source := find_nested_source(code, outer)).text:
            return source
    return find_source(code, function.__globals__)


def add_sent_sources(stored: Iterable[tuple[Any, ...]]) -> None:
    """Note the sources of functions that Ray has sent to this process, which may lack their file."""
    for source in (SourceText(*each) for each in stored):
        _sent_sources.setdefault(source.file, set()).add(source)
        _show_in_tracebacks(source)


@lru_cache(maxsize=4096)
def load_code(bytecode: CodeType | None, stored: tuple[Any, ...]) -> CodeType | None:
    """Return the code to run for stored ``bytecode`` and its source, or None if this Python can use neither."""
    source = SourceText(*stored[: len(SourceText._fields)])
    code = bytecode if source.magic == MAGIC_NUMBER else compile_source(source)
    if code is None:
        return None
    source = source._replace(magic=MAGIC_NUMBER)
    code = _with_origin(code, source, _show_in_tracebacks(source))
    _pickled_forms.add(code, _CodeWithSource(code, source))
    return code


def load_code_without_source(code: CodeType, variables: dict[str, Any]) -> CodeType:
    """Name the file of code that version 2.0.0 or older has stored for a function with these global ``variables``."""
    return load_code(code, (MAGIC_NUMBER, variables.get("__file__") or "<cell>")) or code


def _with_origin(code: CodeType, source: SourceText, file: str) -> CodeType:
    constants = tuple(_with_origin(each, source, file) if type(each) is CodeType else each for each in code.co_consts)
    code = code.replace(co_filename=file, co_consts=constants)
    _outer_sources.add(code, source)
    return code


def _show_in_tracebacks(source: SourceText) -> str:
    """Return a file name under which `linecache` has the text. It has a suffix if the file has other lines here."""
    if not source.text:
        return source.file if source.file.startswith("<") else f"{source.file} (no source)"
    lines = dict(enumerate(source.text.split("\n"), source.line))
    with _linecache_lock():
        if source.file not in _shown_lines and linecache.getlines(source.file):
            if all(line.strip() in linecache.getline(source.file, number) for number, line in lines.items()):
                return source.file
        elif _add_lines(source.file, lines):
            return source.file
        name = f"{source.file} (version {zlib.crc32(source.text.encode()):08x})"
        _add_lines(name, lines)
        return name


def _add_lines(file: str, lines: dict[int, str]) -> bool:
    """Add lines to a file that exists only in `linecache`. Return False if it has others in their place."""
    shown = _shown_lines.setdefault(file, {})
    if any(line.strip() not in shown.get(number, line) for number, line in lines.items()):
        return False
    shown.update(lines | shown)
    text = [f"{shown.get(number, '')}\n" for number in range(1, max(shown) + 1)]
    linecache.cache[file] = len(text), None, text, file  # without a time, no check of the disk removes it
    return True
