"""Built-in objects whose pickle changes although their value does not. The linear hash gives each of them one form.

Otherwise a node that has loaded a snapshot would differ from the digests in its log, and refuse to serve.
"""

from array import array
from collections import OrderedDict
from functools import partial
from io import BytesIO, StringIO
from typing import Any

ITERATOR_NAME = "iterator"
_MAPPINGS: tuple[Any, ...] = {}, OrderedDict()
_VIEWS = [view for mapping in _MAPPINGS for view in (mapping.keys(), mapping.values(), mapping.items())]
_INDEXED = type("Indexed", (), {"__getitem__": id})()  # Python iterates over it by index, as over a NumPy array
_SEQUENCES: tuple[Any, ...] = [], (), "ascii", "\N{EURO SIGN}", b"", bytearray(), array("b"), _INDEXED
# These may unpickle as one another: that of a dict as that of a list, and an exhausted one as that of a tuple.
ITERATORS = tuple({*map(type, map(iter, [set(), *_SEQUENCES, *_VIEWS])), *map(type, map(reversed, _VIEWS))})
# These create their ``__dict__`` when any code looks for it, and then pickle an empty one in place of None.
_WITH_LAZY_ATTRIBUTES = BaseException, partial, BytesIO, StringIO


def remaining_items(iterator: Any) -> Any:
    """Return what stands for the items that one of the `ITERATORS` will yield, without advancing it."""
    _, (items,), *position = iterator.__reduce__()
    if not position:  # it belongs to a dict or a set, or is exhausted
        return [*items]
    [start] = position
    if type(items) in (list, tuple, str):  # an exhausted iterator unpickles as one over any of these
        return items[start:] or []
    return items, start


def without_empty_attributes(cls: type, state: Any) -> Any:
    """Return the pickled ``state`` of an instance of ``cls`` as it is before its ``__dict__`` has been created."""
    if not issubclass(cls, _WITH_LAZY_ATTRIBUTES):
        return state
    if type(state) is tuple and state and _is_empty_dict(state[-1]):
        return *state[:-1], None
    return None if _is_empty_dict(state) else state


def _is_empty_dict(value: Any) -> bool:
    return type(value) is dict and not value
