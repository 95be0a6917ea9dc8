"""Subclasses of built-in containers and exceptions, which pickle rebuilds through their own methods.

It passes the base's arguments to the subclass's constructor, and may add items before attributes. So an LRU cache
loses entries, and an exception formats its message twice. These reducers use only the base's methods.
"""

import copyreg
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from functools import partial
from itertools import starmap
from operator import getitem, is_
from types import FunctionType, MemberDescriptorType
from typing import Any

from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.pickling.fidelity.deferred import Deferred
from rayraft.machine.pickling.fidelity.losses import COUNTER_ATTRIBUTES, Report
from rayraft.machine.wire.requests import OWN_NAMESPACE_RULES, RESULT_SUBCLASS_RULES, SHARED_REDUCER_RULES

PICKLING_HOOKS = "__reduce__", "__reduce_ex__", "__getstate__", "__setstate__", "__getnewargs__", "__getnewargs_ex__"
# The methods that pickle calls to rebuild each container. A subclass comes before its base.
_REBUILT_BY: dict[type, tuple[str, ...]] = {
    Counter: (),
    defaultdict: (),
    OrderedDict: ("__init__", "__setitem__"),
    dict: ("__setitem__",),
    deque: ("__init__", "append", "extend"),
    list: ("append", "extend"),
    set: ("__init__",),
    frozenset: ("__new__", "__init__"),
}
_BASES = (BaseException, *_REBUILT_BY)
_DROPPING_ATTRIBUTES = (Counter, defaultdict)
_LOCK_TYPES = (type(threading.Lock()), type(threading.RLock()))
# An AttributeError's object may be anything, and a group's constructor sets its read-only fields.
_OMITTED_FIELDS = frozenset({"obj", "message", "exceptions"})


def overrides(cls: type, *names: str) -> bool:
    """Return whether Python code defines any of these methods of ``cls``."""
    return any(isinstance(getattr(cls, name, None), FunctionType) for name in names)


def builtin_base(cls: type) -> Any:
    """Return the exception or container whose way of pickling ``cls`` inherits, or None."""
    if not issubclass(cls, _BASES) or cls in copyreg.dispatch_table:
        return None
    if issubclass(cls, BaseException):
        base: Any = next(each for each in cls.__mro__ if each.__module__ == "builtins")
    else:
        base = next(each for each in _REBUILT_BY if issubclass(cls, each))
    is_inherited = all(getattr(cls, name, None) is getattr(base, name, None) for name in PICKLING_HOOKS)
    return base if is_inherited and (cls is not base or cls is Counter) else None


def subclass_reducer(cls: type, report_loss: Report = lambda *_: None) -> Callable[[Any], Any] | None:
    """Return a reducer if pickle could change the instances of ``cls``."""
    if (base := builtin_base(cls)) is None:
        return None
    if issubclass(cls, BaseException):
        has_plain_fields = not overrides(cls, "__setattr__") and cls.args is BaseException.args
        return partial(_reduce_exception, base) if has_plain_fields and overrides(cls, "__init__") else None
    if base in _DROPPING_ATTRIBUTES:
        return partial(_reduce_counter, base, report_loss)
    if overrides(cls, *_REBUILT_BY[base]):
        return partial(_reduce_container, base)
    return _reduce_attribute_dict if base is dict else None


def error_reducer(cls: type) -> Callable[[Any], Any] | None:
    """Return a reducer if ``cls`` is an exception that pickle would rebuild through its own methods."""
    if not issubclass(cls, BaseException) or cls.args is not BaseException.args:
        return None
    base = builtin_base(cls)
    return partial(_reduce_exception, base) if base and overrides(cls, "__new__", "__init__", "__setattr__") else None


def reduce_in_older_message(obj: Any) -> Any:
    """Reduce a result or the argument of a timer in a log from before `SHARED_REDUCER_RULES`."""
    reducer = error_reducer(type(obj)) or subclass_reducer(type(obj))
    return NotImplemented if reducer is None or APPLY_CONTEXT.predates(RESULT_SUBCLASS_RULES) else reducer(obj)


def register_error_class(cls: type) -> None:
    """Give the `error_reducer` to the picklers that rayraft does not create, such as Ray's."""
    if (reducer := error_reducer(cls)) is not None:
        copyreg.pickle(cls, reducer)


def is_whole_without_constructor(cls: type, base: type) -> bool:
    """Return whether a plain pickle that calls a subclass's constructor also has all that the constructor sets."""
    return base not in (dict, list, *_DROPPING_ATTRIBUTES) and not _field_names(cls)


def exception_fields(error: BaseException) -> dict[str, Any]:
    """Return the attributes of an error that are not in its ``__dict__``, such as ``errno``."""
    return {name: value for name in _field_names(type(error)) if (value := getattr(error, name, None)) is not None}


def _field_names(cls: type) -> list[str]:
    members = [each for base in cls.__mro__ for each in vars(base).values()]
    return [each.__name__ for each in members if type(each) is MemberDescriptorType and each.__name__[:2] != "__"]


def _slots(obj: Any) -> dict[str, Any]:
    names = copyreg._slotnames(type(obj))  # type: ignore[attr-defined]
    return {name: getattr(obj, name) for name in names if hasattr(obj, name)}


def _attributes(error: BaseException) -> dict[str, Any]:
    """Unlike `vars`, this does not give the error an empty ``__dict__``, which would change its hash."""
    reduced: Any = BaseException.__reduce__(error)
    return dict(*reduced[2:])


def _reduce_exception(base: Any, error: BaseException) -> tuple[Any, ...]:
    cls, args = type(error), error.args
    fields = {
        name: value
        for name, value in exception_fields(error).items()
        if name not in _OMITTED_FIELDS and type(getattr(cls, name)) is MemberDescriptorType  # not a property
    }
    new, state = Deferred(getattr, base, "__new__"), {"args": args, **fields, **_slots(error), **_attributes(error)}
    if isinstance(error, BaseExceptionGroup) and overrides(cls, "__new__"):
        args = error.message, error.exceptions
    if not overrides(cls, "__setattr__"):
        return new, (cls, *args), state
    set_attribute = Deferred(partial, BaseException.__setattr__, error)  # the class may be frozen
    return new, (cls, *args), Deferred(list, Deferred(starmap, set_attribute, [*state.items()])), None, None, is_


def _reduce_counter(base: Any, report_loss: Report, container: Any) -> Any:
    """Pickle omits these attributes, so they may be things that only the constructor can create, such as locks."""
    if _is_own_factory(container):
        return reduce_defaultdict(container)
    attributes = getattr(container, "__dict__", {}) | _slots(container)
    if not all(map(_is_plain_data, attributes.values())):
        if _constructor_restores(container, attributes):
            return NotImplemented
        if APPLY_CONTEXT.predates(SHARED_REDUCER_RULES):
            report_loss(container, COUNTER_ATTRIBUTES)
            return NotImplemented
    if attributes or (type(container) is not base and overrides(type(container), "__init__")):
        return _reduce_container(base, container)
    return NotImplemented


def reduce_defaultdict(container: Any) -> Any:
    """Pickle saves the factory first, which never ends if that is a method of the dict, such as its ``__len__``."""
    return _reduce_container(defaultdict, container) if _is_own_factory(container) else NotImplemented


def _is_own_factory(container: Any) -> bool:
    return isinstance(container, defaultdict) and getattr(container.default_factory, "__self__", None) is container


def _constructor_restores(container: Any, attributes: dict[str, Any]) -> bool:
    """Return whether the constructor, as pickle calls it, sets equal attributes. Any two locks count as equal."""
    make, args, *_ = container.__reduce_ex__(2)
    try:
        made = make(*args)
        restored = getattr(made, "__dict__", {}) | _slots(made)
        return all(isinstance(value, _LOCK_TYPES) or restored[name] == value for name, value in attributes.items())
    except Exception:  # the constructor takes other arguments, omits an attribute, or its values cannot be compared
        return False


def _is_plain_data(value: Any) -> bool:
    parts = (
        [*value, *value.values()] if type(value) is dict else value if type(value) in (list, tuple, set) else [value]
    )
    return all(type(part) in (int, float, bool, str, bytes, type(None)) for part in parts)


def _is_own_namespace(container: Any) -> bool:
    """Return whether a dict's items are also its attributes, as after ``self.__dict__ = self``."""
    has_attributes = bool(type(container).__dictoffset__)
    return has_attributes and vars(container) is container and not APPLY_CONTEXT.predates(OWN_NAMESPACE_RULES)


def _reduce_attribute_dict(container: Any) -> Any:
    return _reduce_container(dict, container) if _is_own_namespace(container) else NotImplemented


def _reduce_container(base: Any, container: Any) -> tuple[Any, ...]:
    is_namespace = _is_own_namespace(container)
    attributes = {} if is_namespace else getattr(container, "__dict__", {})
    slots = _slots(container)
    if slots and not APPLY_CONTEXT.predates(SHARED_REDUCER_RULES):  # see `reduce_with_slots`
        attributes = {name: value for name, value in attributes.items() if name not in slots}
    new, state = Deferred(getattr, base, "__new__"), (attributes or None, slots) if slots else attributes
    if base is frozenset:
        return new, (type(container), frozenset(frozenset.__iter__(container))), state or None
    # The items may refer to the container, so they are added while its state is loaded.
    adding: Any = _adding_items(base, container)
    if is_namespace:
        adding = adding, Deferred(object.__setattr__, container, "__dict__", container)
    if state:
        return new, (type(container),), Deferred(getitem, (adding, state), 1)
    return new, (type(container),), adding, None, None, is_  # a no-op, or ``__getattr__`` would see ``__setstate__``


def _adding_items(base: Any, container: Any) -> Deferred:
    if base is OrderedDict:
        items = Deferred(dict.items, dict(OrderedDict.items(container)))
        return Deferred(list, Deferred(starmap, Deferred(partial, OrderedDict.__setitem__, container), items))
    if base is defaultdict:
        return Deferred(defaultdict.__init__, container, container.default_factory, dict(dict.items(container)))
    if base is deque:
        return Deferred(deque.__init__, container, [*deque.__iter__(container)], container.maxlen)
    if base is list:
        return Deferred(list.extend, container, list.copy(container))
    if base is set:
        return Deferred(set.update, container, set(set.__iter__(container)))
    return Deferred(dict.update, container, dict(dict.items(container)))
