"""Load the common values that pickle can save but not load.

Pickle calls a class's own methods on incomplete objects. It hashes a key in a cycle before the key has attributes,
looks up ``__setstate__`` through ``__getattr__``, and calls a subclass's constructor with the arguments of its base's.

1. The fallback runs only after the ordinary unpickler has failed, because it is written in Python and slow.
2. It returns the whole value, or the first error is raised.
"""

import pickle
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, BinaryIO, ClassVar

from rayraft.errors import RayraftError
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.pickling.bytecode import GuardedUnpickler
from rayraft.machine.pickling.fidelity.subclasses import (
    PICKLING_HOOKS,
    builtin_base,
    is_whole_without_constructor,
    overrides,
)
from rayraft.machine.wire.requests import FALLBACK_RULES, NESTED_CLASS_RULES

_INCOMPLETE_OBJECT_ERRORS = (AssertionError, AttributeError, LookupError, RecursionError, TypeError, ValueError)
_VALUE_TYPES = (tuple, str, bytes, int, float)
_is_enabled: ContextVar[bool] = ContextVar("rayraft_fallback", default=True)


@contextmanager
def without_fallback() -> Iterator[None]:
    token = _is_enabled.set(False)
    try:
        yield
    finally:
        _is_enabled.reset(token)


def load_with_fallback(unpickler: GuardedUnpickler, reopen: Callable[[], BinaryIO]) -> Any:
    """Return ``unpickler.load()``. ``reopen`` returns a stream at the start of the same pickle."""
    try:
        return unpickler.load()
    except _INCOMPLETE_OBJECT_ERRORS as error:
        if isinstance(error, RayraftError) or APPLY_CONTEXT.predates(FALLBACK_RULES) or not _is_enabled.get():
            raise
        try:
            return _load_in_two_passes(unpickler.find_class, reopen)
        except (*_INCOMPLETE_OBJECT_ERRORS, pickle.UnpicklingError):
            pass
        raise


def _load_in_two_passes(find_class: Callable[[str, str], Any], reopen: Callable[[], BinaryIO]) -> Any:
    """The first pass skips keys that it cannot hash. The second reuses its instances, which have their attributes."""
    first = _FallbackUnpickler(reopen(), find_class, None)
    value = first.load()
    if first.is_complete():
        return value
    second = _FallbackUnpickler(reopen(), find_class, first.instances)
    value = second.load()
    if not second.is_complete():
        raise pickle.UnpicklingError("a key's hash depends on a container that holds it")
    return value


def _builtin_method(cls: type, name: str) -> Any:
    """Return a method of the nearest built-in base, unless the class has pickling hooks, which may rely on its own."""
    methods = (getattr(base, name) for base in cls.__mro__ if name in vars(base) and not overrides(base, name))
    return getattr(cls, name) if overrides(cls, *PICKLING_HOOKS) else next(methods, None) or getattr(cls, name)


def _set_attributes(obj: Any, state: Any) -> None:
    attributes, slots = state if type(state) is tuple else (state, None)
    if attributes is not None:
        vars(obj).update(attributes.items())
    for name, value in (slots or {}).items():
        # A later version of Python describes a dataclass and its fields with more slots.
        if type(obj).__module__ != "dataclasses" or hasattr(type(obj), name):
            object.__setattr__(obj, name, value)  # the class may be frozen


class _FallbackUnpickler(pickle._Unpickler):
    """Builds objects with the methods of their built-in bases."""

    dispatch: ClassVar[Any] = dict(pickle._Unpickler.dispatch)
    stack: list[Any]
    pop_mark: Callable[[], list[Any]]

    def __init__(self, stream: BinaryIO, find_class: Callable[[str, str], Any], reused: list[Any] | None) -> None:
        super().__init__(stream)
        self._find_class = find_class
        self.instances: list[Any] = []
        self._reused = None if reused is None else iter(reused)
        self._hashes: list[tuple[Any, int]] = []  # of the keys that are not scalars
        self._has_skipped_keys = False

    def find_class(self, module: str, name: str) -> Any:
        try:
            return self._find_class(module, name)
        except AttributeError:
            # The first unpickler may have reset itself to protocol 0, which has no dotted names.
            outer, _, inner = name.rpartition(".")
            if not outer or APPLY_CONTEXT.predates(NESTED_CLASS_RULES):
                raise
            return getattr(self.find_class(module, outer), inner)

    def is_complete(self) -> bool:
        return not self._has_skipped_keys and all(hash(key) == before for key, before in self._hashes)

    def _are_hashable(self, keys: Iterable[Any]) -> bool:
        try:
            self._hashes += [(key, hash(key)) for key in keys if type(key) not in (str, int, bytes, float)]
        except _INCOMPLETE_OBJECT_ERRORS:
            self._has_skipped_keys = True
            return False
        return True

    def _set_items(self, items: list[Any]) -> None:
        target = self.stack[-1]
        store = _builtin_method(type(target), "__setitem__")
        if self._are_hashable(items[::2]):
            for key, value in zip(items[::2], items[1::2], strict=True):
                store(target, key, value)

    def _append(self, items: list[Any]) -> None:
        target = self.stack[-1]
        append = _builtin_method(type(target), "append")
        for item in items:
            append(target, item)

    def load_setitems(self) -> None:
        self._set_items(self.pop_mark())

    def load_setitem(self) -> None:
        self._set_items([self.stack.pop(-2), self.stack.pop()])

    def load_appends(self) -> None:
        self._append(self.pop_mark())

    def load_append(self) -> None:
        self._append([self.stack.pop()])

    def load_additems(self) -> None:
        if self._are_hashable(items := self.pop_mark()):
            self.stack[-1].update(items)

    def load_frozenset(self) -> None:
        items = self.pop_mark()
        self.stack.append(frozenset(items if self._are_hashable(items) else ()))

    def load_newobj(self) -> None:
        cls, args = self.stack.pop(-2), self.stack.pop()
        try:
            obj = cls.__new__(cls, *args)
        except TypeError:
            if not issubclass(cls, _VALUE_TYPES):  # its ``__new__`` may keep one instance per value
                raise
            obj = _builtin_method(cls, "__new__")(cls, *args)
        if cls.__new__ is object.__new__:
            self.instances.append(obj := obj if self._reused is None else next(self._reused))
        self.stack.append(obj)

    def load_reduce(self) -> None:
        make, args = self.stack.pop(-2), self.stack.pop()
        base = builtin_base(make) if isinstance(make, type) else None
        if base in (set, frozenset) and not self._are_hashable(args[0]):
            args = ((),)
        if base is None or not is_whole_without_constructor(make, base):
            self.stack.append(make(*args))
            return
        self.stack.append(obj := base.__new__(make, *args))
        if base is not frozenset:
            base.__init__(obj, *args)

    def load_build(self) -> None:
        state, obj = self.stack.pop(), self.stack[-1]
        if (set_state := getattr(type(obj), "__setstate__", _set_attributes)) is BaseException.__setstate__:
            for name, value in state.items():  # the class may be frozen
                BaseException.__setattr__(obj, name, value)
        else:
            set_state(obj, state)

    for _method in (
        *(load_setitems, load_setitem, load_appends, load_append, load_additems),
        *(load_frozenset, load_newobj, load_reduce, load_build),
    ):
        dispatch[getattr(pickle, _method.__name__.removeprefix("load_").upper())[0]] = _method
