"""Decide which methods a handle exposes, and define the `command` and `query` decorators that mark them."""

import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Concatenate, TypeVar, overload

from rayraft.errors import BadConfiguration
from rayraft.machine.sharding.routes import MergeFunction, Route
from rayraft.machine.user_class import MARK_ATTRIBUTE, check_state_is_snapshottable, unwrap_user_class
from rayraft.util.annotations import signature_of

if TYPE_CHECKING:
    from rayraft.machine.typed import MarkDecorator, MarkedMethod, Parameters, Returned

Method = TypeVar("Method", bound=Callable[..., Any])
Guard = Callable[..., object]
# Attributes of handles and batches, which would shadow user methods of the same name.
RESERVED_METHOD_NAMES = frozenset({"batch", "close", "cluster", "name", "options", "results"})
PRIVATE_METHODS = (
    "A handle exposes no attribute, property, generator or private method: call those from another method, which "
    "returns a value"
)
# The special methods that every object has, and those with which Python builds, copies and inspects one.
_HOOKS = re.compile(
    "|".join(dir(object))
    + r"|__(ray_\w+|rayraft_\w+|annotate\w*|class_getitem|(deep)?copy|del|getattr|getnewargs(_ex)?|post_init|replace"
    r"|setstate)__"
)
RAY_TRACE_PARAMETER = "_ray_trace_ctx"
_DESCRIPTOR_TYPES = (staticmethod, classmethod, property)


class Mark:
    """The metadata that the decorators attach to a method.

    Nodes store it with the class. ``route`` and ``when`` are set only if used, so they may be missing.
    """

    __slots__ = ("atomic", "is_command", "route", "when")

    def __init__(self, is_command: bool, atomic: bool, route: Route | None = None, when: Guard | None = None) -> None:
        self.is_command = is_command
        self.atomic = atomic
        if route is not None:
            self.route = route
        if when is not None:
            self.when = when


def method_route(mark: Mark) -> Route | None:
    """Return how a method's calls are routed in a sharded object, or None if it has no route."""
    return getattr(mark, "route", None)


def method_guard(mark: Mark) -> Guard | None:
    """Return the condition that a method's calls wait for, or None if they never wait."""
    return getattr(mark, "when", None)


def any_time[Method: Callable[..., Any]](method: Method) -> Method:
    """Allow a command that goes to all shards to run during resharding. It must be safe to apply twice or late."""
    mark = getattr(method, MARK_ATTRIBUTE)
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
    merge: MergeFunction | None = None,
    when: Guard | None = None,
) -> MarkDecorator: ...
def command(
    method: Any = None,
    *,
    atomic: bool = False,
    key: str | None = None,
    keys: str | Sequence[str] | None = None,
    prefix: str | None = None,
    merge: MergeFunction | None = None,
    when: Guard | None = None,
) -> Any:
    """Mark a method that changes the object. Each call is logged on a majority and applied once on every node.

    A class needs no decorators: if it marks no command, each public method is one, unless it is marked as a `query`.
    If it marks a command, the handle has only the marked methods.

    The method may use clocks, random numbers and UUIDs, which give every node the same values. Apart from these, it
    should depend only on the object and its arguments, not on set order, files or the network: a command whose results
    differ between nodes costs a snapshot per call. It may be ``async def``, but it runs to its end in one step: an
    await that would suspend raises BadCall.

    If the method raises, the caller gets the exception, with the remote traceback as a note.
    Changes made before the exception remain. ``atomic=True`` rolls them back by copying the whole object before each
    call, so use it only for small objects.

    ``key``, ``keys``, ``prefix`` and ``merge`` route the calls of a sharded object, ``rayraft.start(..., shards=8)``.

    Args:
        method: The method, when ``@rayraft.command`` is used without parentheses.
        atomic: Roll back the method's changes if it raises.
        key: The name of the argument whose value selects the shard.
        keys: The name of a dict or list argument with many keys; the call is split across shards. Alternatively, the
            names of several such arguments, whose keys must all be in one shard.
        prefix: The name of the argument that holds a key prefix.
        merge: A function, such as `sum`, that combines a list of per-shard results into the result for all keys. It
            also receives any call arguments that it has parameters for. Without a key, the call goes to every shard.
        when: A guard: a read-only function of ``self`` and the call's arguments. The call waits until the guard is
            true, and then runs in the same step. If the handle's timeout passes first, the call has no effect.
    """
    mark = _make_decorator(True, atomic, when, key, keys, prefix, merge)
    return mark if method is None else mark(method)


@overload
def query(method: Callable[Concatenate[Any, Parameters], Returned]) -> MarkedMethod[Parameters, Returned]: ...
@overload
def query(
    *,
    key: str | None = None,
    keys: str | Sequence[str] | None = None,
    prefix: str | None = None,
    merge: MergeFunction | None = None,
    when: Guard | None = None,
) -> MarkDecorator: ...
def query(
    method: Any = None,
    *,
    key: str | None = None,
    keys: str | Sequence[str] | None = None,
    prefix: str | None = None,
    merge: MergeFunction | None = None,
    when: Guard | None = None,
) -> Any:
    """Mark a read-only method. It sees the latest state and adds no log entry.

    If it turns out to change the object, it runs as a command from then on.

    ``when`` and the routing arguments are the same as for `command`.
    """
    mark = _make_decorator(False, False, when, key, keys, prefix, merge)
    return mark if method is None else mark(method)


def _make_decorator(is_command: bool, atomic: bool, when: Guard | None, *routing: Any) -> Callable[[Method], Method]:
    if when is not None:
        _check_guard(when, *routing[1:])

    def mark(method: Method) -> Method:
        if isinstance(method, _DESCRIPTOR_TYPES):
            raise BadConfiguration(_not_plain_method_message(getattr(method, "__name__", "the decorated object")))
        setattr(
            method,
            MARK_ATTRIBUTE,
            Mark(
                is_command, atomic, Route.from_decorator_arguments(method, *routing) if callable(method) else None, when
            ),
        )
        return method

    return mark


def _check_guard(when: object, *multi_shard_routing: object) -> None:
    if inspect.iscoroutinefunction(when) or _is_generator(when) or not inspect.isfunction(when):
        raise BadConfiguration(
            f"when= takes a plain function that is neither async nor a generator, not {when!r}. Write, for example, "
            "when=lambda self: self.items"
        )
    if any(each is not None for each in multi_shard_routing):
        raise BadConfiguration(
            "when= cannot be combined with keys=, prefix= or merge=, because a guard sees only one shard. Use key="
        )


def marked_methods(cls: type) -> dict[str, Mark]:
    """Return the commands and queries of a class by name. If it marks no command, its unmarked public methods count.

    Raises BadConfiguration if the class has no command, or a marked method cannot be called through a handle.
    """
    check_state_is_snapshottable(cls := unwrap_user_class(cls))
    marks = explicit_marks(cls)
    for name, mark in marks.items():
        function = inspect.getattr_static(cls, name)
        if is_private(name) or _HOOKS.fullmatch(name):
            raise BadConfiguration(
                f"{cls.__name__}.{name} cannot be a command or query, because its name is private or one that Python "
                f"calls itself. Rename it, for example to {name.strip('_')}, or call it from a decorated method"
            )
        if isinstance(function, _DESCRIPTOR_TYPES if mark.is_command else property):
            raise BadConfiguration(_not_plain_method_message(f"{cls.__name__}.{name}"))
        if _is_generator(function):
            raise BadConfiguration(f"{cls.__name__}.{name} must be a plain method, not a generator. Return a list")
        if (guard := method_guard(mark)) is not None:
            _check_guard_parameters(f"{cls.__name__}.{name}", function, guard)
    if marks_a_command(cls):
        return marks
    commands = {name: Mark(True, False) for name in _method_names(cls) if not (name in marks or is_private(name))}
    if not commands:
        raise BadConfiguration(f"{cls.__name__} has no command. Add a method that is not a query. {PRIVATE_METHODS}")
    return commands | marks


def explicit_marks(cls: type) -> dict[str, Mark]:
    """Return the decorated methods by name. An override inherits its base's mark unless it has its own."""
    marks = {name: mark for name in dir(cls) if (mark := _find_inherited_mark(cls, name)) is not None}
    # A subclass removes a method by setting it to None.
    return {name: mark for name, mark in marks.items() if inspect.getattr_static(cls, name, None) is not None}


def marks_a_command(cls: type) -> bool:
    return any(mark.is_command for mark in explicit_marks(cls).values())


def private_methods(cls: type) -> dict[str, Mark]:
    """Return the private methods that `as_actor` serves, as Ray does. A class that marks a command has none."""
    return {} if marks_a_command(cls) else {name: Mark(True, False) for name in filter(is_private, _method_names(cls))}


def is_private(name: str) -> bool:
    """Return whether a name starts with an underscore, and is not that of a special method such as ``__len__``."""
    return name.startswith("_") and not (name.startswith("__") and name.endswith("__"))


def is_ordinary(name: str) -> bool:
    """Return whether a name can be no attribute of a handle or a batch itself."""
    return not (name.startswith("_") or name in RESERVED_METHOD_NAMES)


def ordinary_marks(marks: Mapping[str, Mark]) -> dict[str, Mark]:
    """Return the methods that an entry from before `METHOD_NAME_RULES` may call."""
    return {name: mark for name, mark in marks.items() if is_ordinary(name)}


def _method_names(cls: type) -> list[str]:
    return [name for name in dir(cls) if not _HOOKS.fullmatch(name) and is_method(cls, name)]


def is_method(cls: type, name: str) -> bool:
    """Return whether a node can call an attribute. Methods of every kind are descriptors that yield a callable."""
    if not inspect.isroutine(inspect.getattr_static(cls, name, None)):  # reading another descriptor may run user code
        return False
    method = getattr(cls, name, None)
    return callable(method) and not _is_generator(method)


def _is_generator(function: Any) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _check_guard_parameters(name: str, method: Any, guard: Guard) -> None:
    if isinstance(method, _DESCRIPTOR_TYPES):
        raise BadConfiguration(_not_plain_method_message(name))
    given, taken = guard_signatures(method, guard)
    parameters = given.parameters.values()
    if len(taken.parameters) == 1 or any(each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD) for each in parameters):
        return
    keywords = {each.name: None for each in parameters if each.kind is each.KEYWORD_ONLY}
    try:
        taken.bind(*[None] * (len(parameters) - len(keywords)), **keywords)
    except TypeError:
        raise BadConfiguration(
            f"the guard (when=) of {name} takes {taken}: give it the method's parameters, {given}, or only self"
        ) from None


def guard_signatures(method: Callable[..., Any], guard: Guard) -> tuple[inspect.Signature, inspect.Signature]:
    """Return the signatures of a method and its guard, without the parameter that ``@ray.remote`` adds to methods."""
    if RAY_TRACE_PARAMETER in guard.__code__.co_varnames:  # the guard really takes it
        return signature_of(method), signature_of(guard)
    return _without_trace_parameter(method), _without_trace_parameter(guard)


def _without_trace_parameter(function: Callable[..., Any]) -> inspect.Signature:
    signature = signature_of(function)
    return signature.replace(
        parameters=[each for each in signature.parameters.values() if each.name != RAY_TRACE_PARAMETER]
    )


def is_waiting_method(cls: type, name: str) -> bool:
    return (mark := _find_inherited_mark(cls, name)) is not None and method_guard(mark) is not None


def command_flags(marks: Mapping[str, Mark]) -> dict[str, bool]:
    """Map the name of each marked method to whether it is a command."""
    return {name: mark.is_command for name, mark in marks.items()}


def _find_inherited_mark(cls: type, name: str) -> Mark | None:
    """Return the `command` or `query` metadata of the method ``name``, from the first class in the MRO that has it."""
    for base in cls.__mro__:
        member = vars(base).get(name)
        function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
        mark = getattr(function, MARK_ATTRIBUTE, None)
        if isinstance(mark, Mark):
            return mark
    return None


def _not_plain_method_message(name: str) -> str:
    return f"{name} must be a plain method to be a command or query, not a staticmethod, classmethod or property"
