"""Report the accesses to a container during one call, by giving it a subclass of its type for that time.

A proxy would not pass for a dict in C code such as `json.dumps`, and would miss other references to the container. A
permanent subclass would change how the state is pickled and hashed. Here the container keeps its identity, and between
calls it is exactly what the user has made.
"""

from __future__ import annotations

import ctypes
import types
from collections import Counter, deque
from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, ValuesView
from functools import cache
from typing import Any, Final

from rayraft.machine.disk.tables import MISSING, StoredTable

_TYPE_OFFSET: Final = object.__basicsize__ - ctypes.sizeof(ctypes.c_void_p)  # the last field of an object's header
_BUILT_IN_VIEWS: Final[tuple[type, ...]] = type({}.keys()), type({}.values()), type({}.items())


class Listener:
    """Hears of the accesses to one container. A set counts as a dict whose values are True."""

    def on_read(self, key: Any) -> None:
        """A key is about to be looked up or deleted."""

    def on_write(self, key: Any) -> None:
        """A key is about to be assigned."""

    def on_iteration(self) -> None:
        """The caller is about to learn which keys exist."""

    def on_change(self, key: Any, old: Any) -> None:
        """A key that had the value ``old``, or `MISSING`, may be assigned or deleted."""

    def on_value(self, key: Any, value: Any) -> None:
        """The caller gets a value, which it may change in place. The key is None in a sequence."""

    def on_resize(self, inverse: Callable[[], object]) -> None:
        """A sequence has grown or lost one item, which ``inverse`` reverts."""

    def on_rewrite(self) -> None:
        """A sequence is about to change in any other way."""


_NOBODY = Listener()
_listeners: dict[int, Listener] = {}  # by the ID of the container


def _listener_of(container: Any) -> Listener:
    return _listeners.get(id(container), _NOBODY)


def own_type(value: Any) -> type:
    """Return the type that a value has between calls."""
    cls: type = value.__class__ if id(value) in _listeners else type(value)
    return cls


class Interceptions:
    """The containers that one call has listeners for. `end` must follow, whatever the call does."""

    def __init__(self) -> None:
        self._containers: list[tuple[Any, type]] = []

    def add(self, container: Any, listener: Listener) -> None:
        """Listen to a dict, set, list, deque or `StoredTable`, unless it already has a listener."""
        if id(container) not in _listeners:
            cls: type = type(container)
            subclass = _intercepting_subclass(cls)
            self._containers.append((container, cls))
            _listeners[id(container)] = listener
            _set_type(container, subclass)

    def end(self) -> None:
        while self._containers:
            container, cls = self._containers.pop()
            _set_type(container, cls)
            del _listeners[id(container)]


def _set_type(container: Any, cls: type) -> None:
    """Assign ``__class__``, which Python allows only for classes that are written in Python.

    This is safe because the subclass adds no field, both types stay alive, and the container gets its own type back
    before it can be freed.
    """
    ctypes.c_void_p.from_address(id(container) + _TYPE_OFFSET).value = id(cls)


@cache
def _intercepting_subclass(cls: type) -> type:
    hooks = next(hooks for kind, hooks in _HOOKS.items() if issubclass(cls, kind))
    namespace = {
        "__slots__": (),
        "__module__": cls.__module__,
        "__class__": property(lambda self: cls),
        "__new__": lambda _, /, *args, **kwargs: cls(*args, **kwargs),  # copies must not inherit the subclass
        "__repr__": _with_own_type(cls, "__repr__"),
        "__reduce_ex__": _with_own_type(cls, "__reduce_ex__"),
    }
    subclass = types.new_class(cls.__name__, (hooks, cls), exec_body=lambda body: body.update(namespace))
    assert subclass.__basicsize__ == cls.__basicsize__, "the layouts are the same"
    return subclass


def _with_own_type(cls: type, name: str) -> Callable[..., Any]:
    """Return a method that runs with the container's own type, because its result names the type."""

    def method(self: Any, /, *args: Any) -> Any:
        subclass = type(self)
        _set_type(self, cls)
        try:
            return getattr(self, name)(*args)
        finally:
            _set_type(self, subclass)

    return method


def _hook(hooks: type, names: str, before: Callable[..., tuple[Any, ...]]) -> None:
    """Define methods that pass their positional arguments through ``before`` on the way to the inherited method."""

    def define(name: str) -> None:
        def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
            inherited = getattr(super(hooks, self), name)
            return inherited(*before(self, *args), **kwargs)

        setattr(hooks, name, method)

    for name in names.split():
        define(name)


def _before_iteration(container: Any) -> tuple[Any, ...]:
    _listener_of(container).on_iteration()
    return ()


def _before_read(container: Any, *args: Any) -> tuple[Any, ...]:
    for key in args[:1]:
        _listener_of(container).on_read(key)
    return args


# --- dicts and sets ---------------------------------------------------------------------------------------------------


def stored_value(container: Any, key: Any) -> Any:
    """Return the value of a key in a dict or set, or `MISSING`, without calling any method of a subclass."""
    if isinstance(container, dict):
        return dict.get(container, key, MISSING)
    return set.__contains__(container, key) or MISSING


def _before_write(container: Any, key: Any, *rest: Any) -> tuple[Any, ...]:
    listener = _listener_of(container)
    listener.on_change(key, stored_value(container, key))
    listener.on_write(key)
    return key, *rest


def _before_deletion(container: Any, *args: Any) -> tuple[Any, ...]:
    listener = _listener_of(container)
    for key in args[:1]:
        listener.on_change(key, stored_value(container, key))
        listener.on_read(key)
    return args


def _before_any_deletion(container: Any, *args: Any) -> tuple[Any, ...]:
    listener = _listener_of(container)
    for key in container:
        listener.on_change(key, stored_value(container, key))
    return args


class _DictHooks:
    __slots__ = ()

    def __getitem__(self: Any, key: Any) -> Any:
        listener = _listener_of(self)
        listener.on_read(key)
        value = super().__getitem__(key)  # type: ignore[misc]
        listener.on_value(key, value)
        return value

    def get(self: Any, key: Any, *args: Any, **kwargs: Any) -> Any:
        listener = _listener_of(self)
        listener.on_read(key)
        listener.on_value(key, stored_value(self, key))
        return super().get(key, *args, **kwargs)  # type: ignore[misc]

    def setdefault(self: Any, key: Any, *args: Any, **kwargs: Any) -> Any:
        listener = _listener_of(self)
        if (value := stored_value(self, key)) is MISSING:
            _before_write(self, key)
        else:
            listener.on_read(key)
            listener.on_value(key, value)
        return super().setdefault(key, *args, **kwargs)  # type: ignore[misc]

    def popitem(self: Any, *args: Any, **kwargs: Any) -> Any:
        listener = _listener_of(self)
        listener.on_iteration()
        key, value = super().popitem(*args, **kwargs)  # type: ignore[misc]
        listener.on_change(key, value)
        return key, value

    def update(self: Any, /, *args: Any, **named: Any) -> Any:
        for key in named:
            _before_write(self, key)
        return super().update(*_before_update(self, *args), **named)  # type: ignore[misc]

    def keys(self: Any) -> Any:
        return _Keys.of(self, super().keys())  # type: ignore[misc]

    def values(self: Any) -> Any:
        return _Values.of(self, super().values())  # type: ignore[misc]

    def items(self: Any) -> Any:
        return _Items.of(self, super().items())  # type: ignore[misc]


def _before_update(container: Any, source: Any = MISSING, *rest: Any) -> tuple[Any, ...]:
    if source is MISSING:
        return ()
    if hasattr(source, "keys"):
        for key in list(source.keys()):
            _before_write(container, key)
    elif isinstance(source, Iterable):
        source = _reporting_writes(container, source)
    return source, *rest


def _reporting_writes(container: Any, items: Iterable[Any]) -> Iterator[Any]:
    """Yield the items of an update one by one, since computing one may read the earlier ones."""
    for item in items:
        if isinstance(container, Counter):  # it counts the items themselves
            _before_write(container, item)
            yield item
        else:
            pair = tuple(item)
            if pair:
                _before_write(container, pair[0])
            yield pair


class _View:
    """A view of a dict that reports each value as it is reached, so that looking at the first one stays cheap."""

    def __init__(self, mapping: Any, view: Any) -> None:
        self._mapping = mapping
        self._view = view

    @classmethod
    def of(cls, mapping: Any, view: Any) -> Any:
        """Wrap a view that is written in C. Any other reaches the values through the dict's methods."""
        return cls(mapping, view) if isinstance(view, _BUILT_IN_VIEWS) else view

    def _reporting(self, keys: Iterator[Any], items: Iterator[Any]) -> Iterator[Any]:
        listener = _listener_of(self._mapping)
        for key, item in zip(keys, items, strict=False):
            listener.on_value(key, stored_value(self._mapping, key))
            yield item

    def __iter__(self) -> Iterator[Any]:
        return self._reporting(iter(self._mapping), iter(self._view))

    def __reversed__(self) -> Iterator[Any]:
        return self._reporting(reversed(self._mapping), reversed(self._view))

    def __repr__(self) -> str:
        return repr(self._view)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._view, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self._view),)


class _Keys(_View, KeysView[Any]):
    def _reporting(self, keys: Iterator[Any], items: Iterator[Any]) -> Iterator[Any]:
        return keys


class _Values(_View, ValuesView[Any]):
    def __contains__(self, value: object) -> bool:
        return value in self._view


class _Items(_View, ItemsView[Any, Any]):
    def __contains__(self, item: object) -> bool:
        return item in self._view


# With `__iter__` overridden, `dict(rows)` and `rows.copy()` get each value through `__getitem__`.
_hook(_DictHooks, "__iter__ __reversed__", _before_iteration)
_hook(_DictHooks, "__contains__", _before_read)
_hook(_DictHooks, "__setitem__", _before_write)
_hook(_DictHooks, "__delitem__ pop", _before_deletion)
_hook(_DictHooks, "clear", _before_any_deletion)
_hook(_DictHooks, "__ior__", _before_update)


class _SetHooks:
    __slots__ = ()

    def pop(self: Any) -> Any:
        member = super().pop()  # type: ignore[misc]
        _listener_of(self).on_change(member, True)
        return member


def _for_each_member(before: Callable[[Any, Any], object]) -> Callable[..., tuple[Any, ...]]:
    def before_members(container: Any, *operands: Any) -> tuple[Any, ...]:
        operands = tuple(list(each) if isinstance(each, Iterator) else each for each in operands)
        for operand in operands:
            for member in operand if isinstance(operand, Iterable) else ():
                before(container, member)
        return operands

    return before_members


_hook(_SetHooks, "__iter__", _before_iteration)
_hook(_SetHooks, "__contains__", _before_read)
_hook(_SetHooks, "add", _before_write)
_hook(_SetHooks, "discard remove", _before_deletion)
_hook(_SetHooks, "clear intersection_update __iand__", _before_any_deletion)
_hook(_SetHooks, "update __ior__ symmetric_difference_update __ixor__", _for_each_member(_before_write))
_hook(_SetHooks, "difference_update __isub__", _for_each_member(_before_deletion))
_hook(_SetHooks, "intersection isdisjoint issuperset __and__ __rand__ __rsub__ __ge__", _for_each_member(_before_read))


# --- lists and deques -------------------------------------------------------------------------------------------------


class _SequenceHooks:
    __slots__ = ()

    def __getitem__(self: Any, index: Any) -> Any:
        found = super().__getitem__(index)  # type: ignore[misc]
        for value in found if isinstance(index, slice) else (found,):
            _listener_of(self).on_value(None, value)
        return found

    def pop(self: Any, *index: Any) -> Any:
        length = len(self)
        value = super().pop(*index)  # type: ignore[misc]
        position = range(length)[index[0] if index else -1]
        _after_removal(self, position, value)
        return value


class _DequeHooks(_SequenceHooks):
    __slots__ = ()

    def popleft(self: Any) -> Any:
        value = super().popleft()  # type: ignore[misc]
        _after_removal(self, 0, value)
        return value


def _after_removal(sequence: Any, position: int, value: Any) -> None:
    listener = _listener_of(sequence)
    listener.on_resize(lambda: sequence.insert(position, value))
    listener.on_value(None, value)


def _before_growth(sequence: Any, *args: Any) -> tuple[Any, ...]:
    length = len(sequence)

    def truncate() -> None:
        while len(sequence) > length:
            sequence.pop()

    if getattr(sequence, "maxlen", None) is None:
        _listener_of(sequence).on_resize(truncate)
    else:  # it may drop items at its other end
        _listener_of(sequence).on_rewrite()
    return args


def _before_rewrite(sequence: Any, *args: Any) -> tuple[Any, ...]:
    _listener_of(sequence).on_rewrite()
    return args


def _before_all_values(sequence: Any, *args: Any) -> tuple[Any, ...]:
    _listener_of(sequence).on_iteration()
    return args


_hook(_SequenceHooks, "__iter__ __reversed__ copy", _before_all_values)
_hook(_SequenceHooks, "append extend __iadd__", _before_growth)
_hook(_SequenceHooks, "__setitem__ __delitem__ __imul__ insert remove reverse clear", _before_rewrite)
_hook(_DequeHooks, "appendleft extendleft rotate", _before_rewrite)


class _ListHooks(_SequenceHooks):
    __slots__ = ()


_hook(_ListHooks, "sort", _before_rewrite)


# --- the table behind a DiskDict --------------------------------------------------------------------------------------


class _TableHooks:
    """Keys are encoded. `RowStore.check_write` reports the writes, including those to a value in place."""

    __slots__ = ()

    def items(self: Any, *args: Any) -> Any:
        _listener_of(self).on_iteration()
        return super().items(*args)  # type: ignore[misc]


_hook(_TableHooks, "get contains pop remove", _before_read)

_HOOKS: Final[dict[type, type]] = {
    dict: _DictHooks,
    set: _SetHooks,
    list: _ListHooks,
    deque: _DequeHooks,
    StoredTable: _TableHooks,
}
