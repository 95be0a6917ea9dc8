"""Pickle and copy the common iterators of `itertools`, which Python 3.14 no longer does.

Stored states hold them, above all a `count` as a source of IDs. The methods are those of Python 3.13 and are added to
the types themselves, so every pickler, unpickler and digest gets the same result in all versions.
"""

import ctypes
import itertools
import operator
from collections import deque
from typing import Any, NoReturn

from rayraft.errors import Unreadable
from rayraft.util.redirect import NULL, add_method, replace_reference

# CPython's fields after the header: "O" is a reference, which may be null, and "n" is a number.
_LAYOUTS: dict[type, str] = {
    itertools.count: "nOO",
    itertools.repeat: "On",
    itertools.cycle: "OOn",
    itertools.chain: "OO",
    itertools.islice: "Onnnn",
    itertools.compress: "OO",
    itertools.filterfalse: "OO",
    itertools.starmap: "OO",
}
_WORD_BYTES = ctypes.sizeof(ctypes.c_ssize_t)
_UNSUPPORTED = "accumulate combinations combinations_with_replacement dropwhile groupby permutations product takewhile"


def _address(iterator: Any, position: int) -> int:
    return id(iterator) + object.__basicsize__ + position * _WORD_BYTES


def _fields(iterator: Any) -> list[Any]:
    """Return the fields of an iterator, with None for a null reference."""
    layout = next(layout for kind, layout in _LAYOUTS.items() if issubclass(type(iterator), kind))
    fields: list[Any] = []
    for position, code in enumerate(layout):
        address = _address(iterator, position)
        number = ctypes.c_ssize_t.from_address(address).value
        fields.append(number if code == "n" else ctypes.py_object.from_address(address).value if number else None)
    return fields


def _reduce_with_fields(iterator: Any) -> tuple[Any, ...]:
    return type(iterator), tuple(_fields(iterator))


def _reduce_count(count: Any) -> tuple[Any, ...]:
    small, other, step = _fields(count)  # ``other`` is set unless it counts small integers in steps of 1
    return type(count), (small,) if other is None else (other, step)


def _reduce_repeat(repeat: Any) -> tuple[Any, ...]:
    item, times = _fields(repeat)
    return type(repeat), (item,) if times < 0 else (item, times)


def _reduce_cycle(cycle: Any) -> tuple[Any, ...]:
    source, saved, index = _fields(cycle)
    if source is not None:
        return type(cycle), (source,), (saved, False)
    rest: Any = iter(saved)
    rest.__setstate__(index)
    return type(cycle), (rest,), (saved, True)


def _restore_cycle(cycle: Any, state: tuple[list[Any], bool]) -> None:
    """If the saved items are complete, the source is an iterator over them, which gives the position."""
    (items, is_complete), (source, saved, _) = state, _fields(cycle)
    saved += items
    if is_complete:
        position = len(items) - operator.length_hint(source)
        deque(source, maxlen=0)
        deque(itertools.islice(cycle, len(items) + position or 1), maxlen=0)  # a whole round drops the source


def _reduce_chain(chain: Any) -> tuple[Any, ...]:
    source, active = _fields(chain)
    if source is None:
        return type(chain), ()
    return type(chain), (), (source,) if active is None else (source, active)


def _restore_chain(chain: Any, state: tuple[Any, ...]) -> None:
    replace_reference(_address(chain, 0), iter(state[0]))
    replace_reference(_address(chain, 1), iter(state[1]) if len(state) > 1 else NULL)


def _reduce_islice(islice: Any) -> tuple[Any, ...]:
    source, start, stop, step, consumed = _fields(islice)
    if source is None:
        return type(islice), (iter([]), 0), 0
    return type(islice), (source, start, None if stop == -1 else stop, step), consumed


def _restore_islice(islice: Any, consumed: int) -> None:
    ctypes.c_ssize_t.from_address(_address(islice, 4)).value = consumed


def _refuse_state(iterator: Any, state: Any) -> NoReturn:
    raise Unreadable(
        f"the stored value holds an itertools.{type(iterator).__name__}, which only Python 3.13 and earlier can load. "
        "It is intact. Open it with such a version, and replace the iterator with a list or a position"
    )


def restore_itertools_pickling() -> None:
    """Do nothing if this version of Python has other layouts."""
    sizes = {kind: object.__basicsize__ + len(layout) * _WORD_BYTES for kind, layout in _LAYOUTS.items()}
    if any(kind.__basicsize__ != size for kind, size in sizes.items()):
        return
    add_method(itertools.count, "__reduce__", _reduce_count)
    add_method(itertools.repeat, "__reduce__", _reduce_repeat)
    add_method(itertools.cycle, "__reduce__", _reduce_cycle)
    add_method(itertools.cycle, "__setstate__", _restore_cycle)
    add_method(itertools.chain, "__reduce__", _reduce_chain)
    add_method(itertools.chain, "__setstate__", _restore_chain)
    add_method(itertools.islice, "__reduce__", _reduce_islice)
    add_method(itertools.islice, "__setstate__", _restore_islice)
    for kind in (itertools.compress, itertools.filterfalse, itertools.starmap):
        add_method(kind, "__reduce__", _reduce_with_fields)
    for name in (*_UNSUPPORTED.split(), "zip_longest"):
        add_method(getattr(itertools, name), "__setstate__", _refuse_state)
