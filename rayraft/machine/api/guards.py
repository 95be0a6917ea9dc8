"""The guard of a waiting method (``when=``), and the result of a call whose guard is false."""

import inspect
import json
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

from rayraft.errors import BadCall
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.api.coroutines import synchronous
from rayraft.machine.api.decorators import (
    RAY_TRACE_PARAMETER,
    RESERVED_METHOD_NAMES,
    Guard,
    Mark,
    guard_signatures,
    is_method,
    method_guard,
    private_methods,
)
from rayraft.machine.calls import Raised
from rayraft.machine.pickling.arguments import SealedArguments, sealed_arguments
from rayraft.machine.wire.requests import ACTOR_RULES, GUARD_RULES
from rayraft.util.annotations import signature_of

# Handles find such methods under these keys of the sealed arguments, which every version passes on unchanged.
WAITING_METHODS_KEY = "__rayraft_waiting__"
OTHER_METHODS_KEY = "__rayraft_other_methods__"  # the private ones, and those with one of the handle's own names
NUM_RETURNS_KEY = "__rayraft_num_returns__"
RAY_OPTIONS_KEY = "__rayraft_ray_options__"  # its keys hold the data, because a gateway's clients accept only booleans
_RAY_OPTIONS = "num_returns", "max_task_retries", "retry_exceptions", "concurrency_group", "tensor_transport"
_POSITIONAL_KINDS = frozenset({inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD})
GUARD_SUFFIX = " (when=)"  # turns a method's name into that of the query that runs its guard
# Sessions store this and clients search for it, so it must never change.
NOT_READY_MESSAGE = (
    "this call must wait for its method's guard (when=), but this handle cannot wait, so the call had no effect. "
    "Connect again if the class was upgraded, and use a version of rayraft newer than 1.1.0"
)
NOT_READY = Raised.of(BadCall(NOT_READY_MESSAGE))


def is_not_ready(result: object) -> bool:
    return type(result) is Raised and NOT_READY_MESSAGE.encode() in result.pickled


def call_metadata(cls: type, marks: Mapping[str, Mark]) -> SealedArguments:
    """Return what a handle must know about the methods: their sealed arguments, and how a Ray actor runs them."""
    private = private_methods(cls)
    marks = {**marks, **private}
    kinds: dict[str, dict[int | str, Any]] = {
        OTHER_METHODS_KEY: {name: True for name in (*private, *sorted(RESERVED_METHOD_NAMES)) if is_method(cls, name)},
        WAITING_METHODS_KEY: {name: True for name, mark in marks.items() if method_guard(mark)},
        NUM_RETURNS_KEY: {name: count for name in marks if (count := _num_returns(getattr(cls, name)))},
        RAY_OPTIONS_KEY: {each: True for name in marks for each in _encode_ray_options(name, getattr(cls, name))},
    }
    return {**sealed_arguments(cls), **{kind: names for kind, names in kinds.items() if names}}


def _num_returns(method: Callable[..., Any]) -> int:
    """Return the argument of ``@ray.method(num_returns=...)`` if it is a count, and otherwise 0."""
    return count if type(count := getattr(method, "__ray_num_returns__", 0)) is int else 0


def _encode_ray_options(name: str, method: Callable[..., Any]) -> Iterator[str]:
    for option in _RAY_OPTIONS:
        value = getattr(method, f"__ray_{option}__", None)
        if value is not None and not (option == "num_returns" and _num_returns(method)):
            yield json.dumps([name, option, value if isinstance(value, int) else f"{value!r:.100}"])


def ray_method_options(metadata: SealedArguments) -> list[tuple[str, str, int | str]]:
    """Return the method, option and value for each argument of ``@ray.method``. Any but an integer is a repr."""
    counts = [(str(name), "num_returns", count) for name, count in metadata.get(NUM_RETURNS_KEY, {}).items()]
    return [*counts, *(tuple(json.loads(str(each))) for each in metadata.get(RAY_OPTIONS_KEY, ()))]


class MethodGuard:
    """Calls a guard with its method's arguments, including the defaults. A guard of ``self`` alone gets none."""

    def __init__(self, method: Callable[..., Any], guard: Guard) -> None:
        self._guard = guard
        self._signature, taken = guard_signatures(method, guard)
        # A guard that is a method of a ``@ray.remote`` class only appears to have Ray's parameter.
        self._has_false_parameter = RAY_TRACE_PARAMETER in {*signature_of(guard).parameters} - {*taken.parameters}
        parameters = [*taken.parameters.values()]
        self._takes_arguments = len(parameters) != 1 or parameters[0].kind is inspect.Parameter.VAR_POSITIONAL
        kinds = [each.kind for each in self._signature.parameters.values()]
        # A call with this many arguments, all positional, is already normalized.
        self._positional_count = len(kinds) - 1 if _POSITIONAL_KINDS.issuperset(kinds) else None

    def normalize(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the same arguments for every spelling of a call. Raise TypeError if the method would."""
        if not kwargs and len(args) == self._positional_count:  # binding costs more than most guards
            return args, {}
        bound = self._signature.bind(None, *args, **kwargs)
        bound.apply_defaults()
        return bound.args[1:], bound.kwargs

    def holds(self, obj: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
        """Evaluate the guard on normalized arguments."""
        if self._has_false_parameter and _is_entry_of_first_guards():  # old logs must fail as they did
            return bool(self._guard(obj, *args, **kwargs, **{RAY_TRACE_PARAMETER: None}))
        verdict = self._guard(obj, *args, **kwargs) if self._takes_arguments else self._guard(obj)
        if inspect.iscoroutine(verdict):
            verdict.close()
            raise BadCall("a guard (when=) returned a coroutine, which is always true. Call only plain methods in it")
        return bool(verdict)

    def holds_for_call(self, obj: Any, /, *args: Any, **kwargs: Any) -> bool:
        return self.holds(obj, *self.normalize(args, kwargs))

    def run_query(self, obj: Any, query: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not self.holds(obj, *self.normalize(args, kwargs)):
            raise BadCall(NOT_READY_MESSAGE)
        return query(*args, **kwargs)


def method_guards(cls: type, marks: Mapping[str, Mark]) -> dict[str, MethodGuard]:
    return {name: MethodGuard(getattr(cls, name), when) for name, mark in marks.items() if (when := method_guard(mark))}


def bind_query(obj: Any, name: str, guards: Mapping[str, MethodGuard]) -> Callable[..., Any]:
    """Return a query of the object with its guard, or for a name with `GUARD_SUFFIX`, a method's guard alone."""
    if name.endswith(GUARD_SUFFIX):
        return partial(guards[name.removesuffix(GUARD_SUFFIX)].holds, obj)
    query = synchronous(getattr(obj, name))
    return partial(guards[name].run_query, obj, query) if name in guards else query


def _is_entry_of_first_guards() -> bool:
    return APPLY_CONTEXT.entry_predates(GUARD_RULES) and not APPLY_CONTEXT.entry_predates(ACTOR_RULES)
