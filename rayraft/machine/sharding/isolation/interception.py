"""Report the accesses to a container during one call, by giving it a subclass of its type for that time.

A proxy would not pass for a dict in C code such as `json.dumps`, and would miss other references to the container. A
permanent subclass would change how the state is pickled and hashed. Here the container keeps its identity, and between
calls it is exactly what the user has made.
"""

import ctypes
import types
from collections import Counter, OrderedDict
from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, ValuesView
from functools import cache
from typing import Any, Final

from rayraft.machine.disk.tables import MISSING, StoredTable

SCALAR_TYPES: Final = frozenset({type(None), bool, int, float, complex, str, bytes})
_TYPE_OFFSET: Final = object.__basicsize__ - ctypes.sizeof(ctypes.c_void_p)  # the last field of an object's header
# An instance may hold only the values of its attributes, while its exact type has their names.
_INLINE_VALUES_FLAG: Final = 1 << 2
_set_class: Final = vars(object)["__class__"].__set__
_BUILT_IN_VIEWS: Final[tuple[type, ...]] = type({}.keys()), type({}.values()), type({}.items())


class Listener:
    """Hears of the accesses to one container. A set counts as a dict whose values are True."""

    def on_read(self, key: Any) -> None:
        """A key is about to be looked up or deleted."""

    def on_write(self, key: Any) -> None:
        """A key is about to be assigned."""

    def on_iteration(self) -> None:
        """The caller is about to learn which keys exist."""

    def on_value(self, key: Any, value: Any) -> None:
        """The caller gets a value that it may change in place."""


_NOBODY = Listener()
_listeners: dict[int, Listener] = {}  # by the ID of the container


def _listener_of(container: Any) -> Listener:
    return _listeners.get(id(container), _NOBODY)


class Interceptions:
    """The containers that one call has listeners for. `end` must follow, whatever the call does."""

    def __init__(self) -> None:
        self._containers: list[tuple[Any, int, ctypes.c_void_p, int | None]] = []

    def add(self, container: Any, listener: Listener) -> None:
        """Listen to a dict, set or `StoredTable`, unless it already has a listener."""
        address = id(container)  # only once, because each call is an audit event
        if address not in _listeners:
            cls: type = type(container)
            subclass = _intercepting_subclass(cls)
            if cls.__dictoffset__ and cls.__flags__ & _INLINE_VALUES_FLAG:
                _set_class(container, cls)  # moves the attributes into a dict, where the subclass finds them too
            field = _type_field(address)
            self._containers.append((container, address, field, field.value))
            _listeners[address] = listener
            field.value = id(subclass)

    def end(self) -> None:
        while self._containers:
            _container, address, field, own_type = self._containers.pop()
            field.value = own_type
            del _listeners[address]


def _type_field(address: int) -> ctypes.c_void_p:
    """Return the pointer to an object's type, since Python lets only its own classes assign ``__class__``.

    Changing it is safe because the subclass adds no field, both types stay alive, and the container gets its own type
    back before it can be freed.
    """
    return ctypes.c_void_p.from_address(address + _TYPE_OFFSET)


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
    options = {"metaclass": _metaclass_equal_to(cls)}
    subclass = types.new_class(cls.__name__, (hooks, cls), options, lambda body: body.update(namespace))
    assert subclass.__basicsize__ == cls.__basicsize__, "the layouts are the same"
    return subclass


def _metaclass_equal_to(cls: type) -> type:
    """Let the subclass pass for ``cls`` in ``type(rows) == dict``, and in tables of types such as PyYAML's."""
    namespace = {"__eq__": lambda self, other: other is self or other is cls, "__hash__": lambda self: hash(cls)}
    return type("Intercepting", (type(cls),), namespace)


def _with_own_type(cls: type, name: str) -> Callable[..., Any]:
    """Return a method that runs with the container's own type, because its result names the type."""

    def method(self: Any, /, *args: Any) -> Any:
        subclass = type(self)
        field = _type_field(id(self))
        field.value = id(cls)
        try:
            return getattr(self, name)(*args)
        finally:
            field.value = id(subclass)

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


def _before_iteration(container: Any, *args: Any) -> tuple[Any, ...]:
    _listener_of(container).on_iteration()
    return args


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
    _listener_of(container).on_write(key)
    return key, *rest


class _DictHooks:
    __slots__ = ()

    def __getitem__(self: Any, key: Any) -> Any:
        listener = _listener_of(self)
        listener.on_read(key)
        value = super().__getitem__(key)  # type: ignore[misc]
        listener.on_value(key, value)
        return value

    def __setitem__(self: Any, key: Any, value: Any) -> None:
        _before_write(self, key)
        super().__setitem__(key, value)  # type: ignore[misc]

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


class _ReportingIterator:
    """Iterates over a dict's values or items. A command may keep it in the state, so it pickles as the dict's own."""

    def __init__(self, mapping: Any, items: Iterator[Any], iterator: Iterator[Any]) -> None:
        self._mapping = mapping
        self._items = items
        self._iterator = iterator

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        result = next(self._iterator)
        key, value = next(self._items)
        if type(value) not in SCALAR_TYPES:
            _listener_of(self._mapping).on_value(key, value)
        return result

    def __reduce__(self) -> Any:
        return self._iterator.__reduce__()


class _View:
    """A view of a dict that reports each value as it is reached, so that looking at the first one stays cheap."""

    def __init__(self, mapping: Any, view: Any) -> None:
        self._mapping = mapping
        self._view = view

    @classmethod
    def of(cls, mapping: Any, view: Any) -> Any:
        """Wrap a view that is written in C. Any other reaches the values through the dict's methods."""
        return cls(mapping, view) if isinstance(view, _BUILT_IN_VIEWS) else view

    def _reporting(self, direction: Callable[[Any], Iterator[Any]]) -> Iterator[Any]:
        _listener_of(self._mapping).on_iteration()
        kind: Any = OrderedDict if isinstance(self._mapping, OrderedDict) else dict
        return _ReportingIterator(self._mapping, direction(kind.items(self._mapping)), direction(self._view))

    def __iter__(self) -> Iterator[Any]:
        return self._reporting(iter)

    def __reversed__(self) -> Iterator[Any]:
        return self._reporting(reversed)

    def __repr__(self) -> str:
        return repr(self._view)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._view, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self._view),)


class _Keys(_View, KeysView[Any]):
    def _reporting(self, direction: Callable[[Any], Iterator[Any]]) -> Iterator[Any]:
        return direction(self._mapping)


class _Values(_View, ValuesView[Any]):
    def __contains__(self, value: object) -> bool:
        return value in self._view


class _Items(_View, ItemsView[Any, Any]):
    def __contains__(self, item: object) -> bool:
        return item in self._view


# With `__iter__` overridden, `dict(rows)` and `rows.copy()` get each value through `__getitem__`.
_hook(_DictHooks, "__iter__ __reversed__ popitem clear", _before_iteration)
_hook(_DictHooks, "__contains__ __delitem__ pop", _before_read)
_hook(_DictHooks, "__ior__", _before_update)


class _SetHooks:
    __slots__ = ()


def _for_each_member(before: Callable[[Any, Any], object]) -> Callable[..., tuple[Any, ...]]:
    def before_members(container: Any, *operands: Any) -> tuple[Any, ...]:
        operands = tuple(list(each) if isinstance(each, Iterator) else each for each in operands)
        for operand in operands:
            for member in operand if isinstance(operand, Iterable) else ():
                before(container, member)
        return operands

    return before_members


_hook(_SetHooks, "__iter__ clear intersection_update __iand__", _before_iteration)
_hook(_SetHooks, "__contains__ discard remove", _before_read)
_hook(_SetHooks, "add", _before_write)
_hook(_SetHooks, "update __ior__ symmetric_difference_update __ixor__", _for_each_member(_before_write))
_hook(_SetHooks, "difference_update __isub__", _for_each_member(_before_read))
_hook(_SetHooks, "intersection isdisjoint issuperset __and__ __rand__ __rsub__ __ge__", _for_each_member(_before_read))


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
    StoredTable: _TableHooks,
}
