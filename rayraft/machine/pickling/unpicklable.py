"""Locate the unpicklable value in a state or class, and name it as it appears in the user's code."""

import logging
import traceback
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from types import GetSetDescriptorType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

from rayraft.machine.code.functions import closure_values, underlying_functions, used_globals
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.pickling.by_value import dumps_without_source, pickle_with_visitor
from rayraft.machine.pickling.fidelity.weak import reduce_weak
from rayraft.machine.pickling.locks import reduce_lock, replacement_for, saves_locks
from rayraft.machine.pickling.recursion import dumping_state
from rayraft.machine.pickling.state import added_attributes, object_state, state_attributes

_SLOT_TYPES = (GetSetDescriptorType, MemberDescriptorType)
_GENERAL_ADVICE = (
    "Define __getstate__ to save its contents as plain data, and __setstate__ to rebuild it from them. For an "
    "in-memory SQLite database, save db.serialize(), and pass that to deserialize() of a new connection. Whatever "
    "__getstate__ does not save is lost in a restart"
)
MODULE_ADVICE = (
    "a class in a script or a function is pickled with everything that it uses. Move that value, or the class or "
    "function that holds it, into a module, and import it from there"
)
_HANDLER_ADVICE = (
    "A handler belongs to a process, so keep it in a local variable of __init__, and add it to a logger there. Every "
    "node then gets its own. The object may keep that logger, and find the handler in logger.handlers"
)
_SCALAR_TYPE_IDS = frozenset(map(id, (bool, bytes, float, int, str, type(None))))
_MAX_DEPTH = 20
_MAX_KEY_CHARS = 40
_MAX_ERROR_CHARS = 500
type _NamedChildValues = Sequence[tuple[Any, Any]]  # (name, value) pairs


def _type_name(value: Any) -> str:
    return "class" if isinstance(value, type) else f"{type(value).__module__}.{type(value).__qualname__}"


def is_picklable(value: Any, owner: type | None = None, holders: Sequence[Any] = ()) -> bool:
    """``owner`` is the class in whose state the value is, if any. References back to ``holders`` are not followed."""

    def reduce(part: Any) -> tuple[Any, ...] | None:
        return (object, ()) if any(part is holder for holder in holders) else reduce_lock(part) or reduce_weak(part)

    try:
        if owner is not None and saves_locks(owner):
            pickle_with_visitor(value, reduce)
        else:
            dumps_without_source(value)
    except Exception:
        return False
    return True


def unpicklable_member(cls: type) -> str:
    """Describe the member that prevents a class from being pickled by value, or return "" if none is found.

    Classes in modules that the nodes can import are not affected.
    """
    bases = [base for base in cls.__mro__ if base.__module__ == cls.__module__]
    members = [(f"{base.__name__}.{name}", value) for base in bases for name, value in vars(base).items()]
    # The descriptors of ``__dict__`` and slots fail only because they refer to the class.
    members = [(name, value) for name, value in members if not (type(value) in _SLOT_TYPES or is_picklable(value))]
    used = [
        (f"{name}, which uses {each}", value)
        for name, member in members
        for function in underlying_functions(member)
        for each, value in (used_globals(function) | closure_values(function)).items()
        if all(value is not base for base in bases) and not is_picklable(value)
    ]
    plain = [(name, value) for name, value in members if not any(underlying_functions(value))]
    # Plain members come first, since any unpicklable one also breaks every function that refers to the class.
    culprits = (*plain, *sorted(used, key=lambda pair: isinstance(pair[1], type)))
    return next((f"{name}, a {_type_name(value)}" for name, value in culprits), members[0][0] if members else "")


def explain_pickle_error(obj: Any, error: Exception) -> str:
    """Explain why pickling the state of ``obj`` raised ``error``, and how to fix it."""
    try:
        with dumping_state():
            attributes = added_attributes(obj) or state_attributes(object_state(obj)) or {}
            attribute = _first_unpicklable(list(attributes.items()), [obj])
            cause, advice = _locate_unpicklable(*attribute, obj) if attribute else ("", "")
        what = f"the attribute {attribute[0]!r}" if attribute else "the state"
    except Exception:  # `__getstate__` raised, and `error` explains why
        what, cause, advice = "the state", "", ""
    return (
        f"{what} of {type(obj).__name__} cannot be pickled ({cause or error}), so no snapshot can be saved. "
        f"{advice or _GENERAL_ADVICE}"
    )


def explain_unpickle_error(cls: type, error: BaseException) -> str:
    """Explain that loading a pickled state of ``cls`` raised ``error``, and how to fix it."""
    return (
        f"the state of {cls.__name__} {describe_unpickle_error(error)}. Upgrade to a class in which that code is "
        "corrected, or remove the value with a command that is not atomic"
    )


def describe_unpickle_error(error: BaseException) -> str:
    """Return the part of a sentence that follows the name of a value."""
    functions = [frame.f_code.co_name for frame, _ in traceback.walk_tb(error.__traceback__)]
    hooks = [name for name in functions if name.startswith("__") and name != "__exit__"]
    where = f", in {hooks[-1]}" if hooks else ""
    return f"can be pickled but not unpickled ({type(error).__name__}: {error!s:.{_MAX_ERROR_CHARS}}{where})"


def path_to(target: Any, attributes: Mapping[str, Any], owner: Any) -> tuple[str, str] | None:
    """Return the attribute of ``owner`` that holds ``target``, and the shortest path, such as ``self.jobs[3].done``."""
    seen = {id(owner)}
    waiting = deque((name, f"self.{name}", value) for name, value in attributes.items())
    while waiting:
        attribute, path, value = waiting.popleft()
        if value is target:
            return attribute, path
        if id(value) in seen or isinstance(value, (type, ModuleType)):
            continue
        seen.add(id(value))
        steps = [(f".{name}", part) for name, part in attributes_of(value).items()]
        if isinstance(value, dict):
            steps += [(".keys()", key) for key in value if id(type(key)) not in _SCALAR_TYPE_IDS]
        if isinstance(value, (dict, list, tuple, set, frozenset, deque)):
            parts, write = _child_values(value)
            steps += [(write(key), part) for key, part in parts if id(type(part)) not in _SCALAR_TYPE_IDS]
        waiting += [(attribute, path[:_MAX_ERROR_CHARS] + step, part) for step, part in steps]
    return None


def _locate_unpicklable(attribute: str, value: Any, obj: Any) -> tuple[str, str]:
    """Name the innermost unpicklable part of an attribute, as in ``self.jobs[3].done is a threading.Event``.

    Also return its replacement, if it has one. This costs about two picklings of the attribute per nesting level.
    """
    path = f"self.{attribute}"
    holders = [obj]
    for _ in range(_MAX_DEPTH):
        holders.append(value)
        parts, write = _child_values(value)
        if _advice_for(value) or (part := _first_unpicklable(parts, holders)) is None:
            break
        path, value = path + write(part[0]), part[1]
    return f"{path} is a {_type_name(value)}", _advice_for(value)


def _advice_for(value: Any) -> str:
    return _HANDLER_ADVICE if isinstance(value, logging.Handler) else replacement_for(type(value))


def _child_values(value: Any) -> tuple[_NamedChildValues, Callable[[Any], str]]:
    """Return a value's named parts, and a function that formats a name as a subscript or attribute access."""
    if isinstance(value, dict):
        return list(value.items()), _format_subscript
    if isinstance(value, (list, tuple)):
        return list(enumerate(value)), _format_subscript
    if isinstance(value, (set, frozenset, deque)):
        return list(enumerate(value)), lambda _: "[…]"
    if isinstance(value, MethodType):
        return [("__self__", value.__self__)], ".{}".format
    try:
        reduced = value.__reduce_ex__(2)
    except Exception:
        return [], str
    state = reduced[2] if isinstance(reduced, tuple) and len(reduced) > 2 else None
    return list((state_attributes(state) or {}).items()), ".{}".format


def _format_subscript(key: Any) -> str:
    text = repr(key)
    return f"[{text if len(text) <= _MAX_KEY_CHARS else text[:_MAX_KEY_CHARS] + '…'}]"


def _first_unpicklable(parts: _NamedChildValues, holders: Sequence[Any]) -> tuple[Any, Any] | None:
    """Return the first unpicklable part. Bisection is far faster than pickling each part separately."""
    owner = type(holders[0])
    if not parts or is_picklable(parts, owner, holders):
        return None
    while len(parts) > 1:
        half = parts[: len(parts) // 2]
        parts = parts[len(half) :] if is_picklable(half, owner, holders) else half
    return None if is_picklable(parts[0][1], owner, holders) else parts[0]
