"""The marks of the methods that a handle offers: `command` and `query`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Concatenate, TypeVar, overload

from rayraft.errors import BadConfiguration
from rayraft.machine.code import travelling as travelling  # makes a class with cached properties fit to travel
from rayraft.machine.routes import Merge, Route
from rayraft.machine.user_class import MARK, check_state_is_visible, plain_class

if TYPE_CHECKING:
    from rayraft.machine.typed import MarkDecorator, MarkedMethod, Parameters, Returned

Method = TypeVar("Method", bound=Callable[..., Any])
# Names that handles and batches have themselves: a method of the class could not be called by them.
RESERVED_NAMES = frozenset({"batch", "close", "cluster", "name", "options", "results"})
_NOT_PLAIN = (staticmethod, classmethod, property)
_NOT_AT_ONCE = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)


class Mark:
    """What the decorators note on a method.

    Nodes store it with the class. So ``route`` is set only where there is one: older versions do not know it.
    """

    __slots__ = ("atomic", "is_command", "route")

    def __init__(self, is_command: bool, atomic: bool, route: Route | None = None) -> None:
        self.is_command = is_command
        self.atomic = atomic
        if route is not None:
            self.route = route


def route_of(mark: Mark) -> Route | None:
    """Return where the calls of a method go if the object is spread over several groups; None: it cannot be."""
    return getattr(mark, "route", None)


def any_time(method: Method) -> Method:
    """Let a command for every group reach it also while keys move between them: it does no harm twice, or too late."""
    mark = getattr(method, MARK)
    mark.route = replace(mark.route, any_time=True)
    return method


@overload
def command(method: Callable[Concatenate[Any, Parameters], Returned]) -> MarkedMethod[Parameters, Returned]: ...
@overload
def command(
    *,
    atomic: bool = False,
    key: str | None = None,
    keys: str | Sequence[str] | None = None,
    prefix: str | None = None,
    merge: Merge | None = None,
) -> MarkDecorator: ...
def command(
    method: Any = None,
    *,
    atomic: bool = False,
    key: str | None = None,
    keys: str | Sequence[str] | None = None,
    prefix: str | None = None,
    merge: Merge | None = None,
) -> Any:
    """Mark a method that changes the object. Each call is ordered, stored by a majority and applied once on every node.

    The method must be deterministic: it may depend on nothing but the object and its arguments. No clock, no random
    numbers, no order of a set, nothing from outside.

    If it raises, the caller gets the exception, with a note that says where it was raised (from Python 3.11 on). What
    the method had changed by then stays. With ``atomic=True`` it is undone, at the price of a copy of the whole object
    before each call: for small objects.

    The other arguments are for objects that are spread over several groups, ``rayraft.start(..., shards=8)``:

    Args:
        method: The method, where ``@rayraft.command`` stands without brackets.
        atomic: Undo what the method has changed if it raises.
        key: The argument whose value decides which group gets the call.
        keys: The argument that has many keys, as a dictionary or a list: the call is split. Or several arguments, whose
            keys must all be in one group.
        prefix: The argument that says how the keys begin that the call is about.
        merge: Makes one answer of a list of those of several groups, as `sum` does: what the method would return for
            all keys together. It also gets those arguments of the call that it has parameters for. Without a key the
            call goes to every group.
    """
    mark = _marker(True, atomic, key, keys, prefix, merge)
    return mark if method is None else mark(method)


@overload
def query(method: Callable[Concatenate[Any, Parameters], Returned]) -> MarkedMethod[Parameters, Returned]: ...
@overload
def query(
    *,
    key: str | None = None,
    keys: str | Sequence[str] | None = None,
    prefix: str | None = None,
    merge: Merge | None = None,
) -> MarkDecorator: ...
def query(
    method: Any = None,
    *,
    key: str | None = None,
    keys: str | Sequence[str] | None = None,
    prefix: str | None = None,
    merge: Merge | None = None,
) -> Any:
    """Mark a method that only reads. It sees the newest state and takes no entry of the log. It must change nothing.

    The arguments are those of `command`.
    """
    mark = _marker(False, False, key, keys, prefix, merge)
    return mark if method is None else mark(method)


def _marker(is_command: bool, atomic: bool, *routing: Any) -> Callable[[Method], Method]:
    def mark(method: Method) -> Method:
        if isinstance(method, _NOT_PLAIN):
            raise BadConfiguration(_must_be_plain(getattr(method, "__name__", "what is marked")))
        setattr(method, MARK, Mark(is_command, atomic, Route.of(method, *routing) if callable(method) else None))
        return method

    return mark


def marked_methods(cls: type) -> dict[str, Mark]:
    """Return the marked methods of a class by name. An override keeps the mark of what it overrides, or has its own.

    Raises BadConfiguration if there is no command, or a marked method cannot be called through a handle.
    """
    check_state_is_visible(cls := plain_class(cls))
    found: dict[str, Mark] = {}
    for name in dir(cls):
        mark, function = _mark_of(cls, name), inspect.getattr_static(cls, name, None)
        if mark is None or function is None:  # None: the subclass takes the method away
            continue
        if name in RESERVED_NAMES or name.startswith("_"):
            raise BadConfiguration(f"{cls.__name__}.{name} cannot be a command or query: handles use that name")
        if isinstance(function, _NOT_PLAIN if mark.is_command else property):
            raise BadConfiguration(_must_be_plain(f"{cls.__name__}.{name}"))
        if any(is_other(function) for is_other in _NOT_AT_ONCE):
            raise BadConfiguration(f"{cls.__name__}.{name} must be a plain method: it cannot wait or be consumed later")
        found[name] = mark
    if not any(mark.is_command for mark in found.values()):
        raise BadConfiguration(f"{cls.__name__} has no method marked with @rayraft.command")
    return found


def _mark_of(cls: type, name: str) -> Mark | None:
    """Return the mark of the nearest class that has one."""
    for base in cls.__mro__:
        member = vars(base).get(name)
        function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
        mark = getattr(function, MARK, None)
        if isinstance(mark, Mark):
            return mark
    return None


def _must_be_plain(name: str) -> str:
    return f"{name} must be a plain method to be a command or query, not a staticmethod, classmethod or property"
