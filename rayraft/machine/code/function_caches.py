"""Find the results in a `functools.lru_cache` that its function would not return again.

Either a result has changed since, or what the function reads has. Such a cache has no interface to read or fill it, so
its entries come from the garbage collector, and its function is replaced in place. Only a miss runs that function.
"""

import gc
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum
from functools import cache, update_wrapper
from itertools import batched
from types import FunctionType
from typing import Any, NamedTuple

from rayraft.machine.code.functions import mentioned_names
from rayraft.machine.hashing.content import content_digest
from rayraft.machine.pickling import cloudpickle_private
from rayraft.machine.pickling.arguments import PLAIN_TYPES

type Arguments = tuple[tuple[Any, ...], tuple[tuple[str, Any], ...]]  # positional, and by keyword
_WATCH_ATTRIBUTE = "__rayraft_watch__"
_CACHED_FUNCTION = type(cache(len))
_RESUMABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
_DATA_MODULES = "builtins", "collections", "types"


class _Entry(NamedTuple):
    result: Any
    digest: bytes | None  # None for what belongs to the process, such as a library's client or model


def can_watch(cached: Any) -> bool:
    function: Any = cached.__wrapped__ if type(cached) is _CACHED_FUNCTION else None
    return type(function) is FunctionType and not function.__code__.co_flags & _RESUMABLE


def _can_stay_replaced(cached: Any, function: FunctionType) -> bool:
    """Leave a function alone that is also called directly, or that would reach the recursion limit sooner."""
    code, outer = function.__code__, function.__globals__.get(function.__qualname__.partition(".")[0])
    is_called_directly = function is outer or function is inspect.getattr_static(outer, function.__name__, None)
    names = mentioned_names(code) if outer is not cached else cloudpickle_private.extract_code_globals(code)
    is_recursive = function.__name__ in {*names, *code.co_freevars}
    return not (is_called_directly or is_recursive)


def _cache_entries(cached: Any) -> dict[Arguments, Any]:
    """Return all results. Those of a bounded cache are in the order of their eviction."""
    parts, parameters = gc.get_referents(cached)[1:], cached.cache_parameters()
    marker = next(part for part in reversed(parts) if type(part) is object)  # precedes the keywords in a key
    links = parts[: 3 * cached.cache_info().currsize]  # the key, result and type of each
    pairs = [*parts[0].items()] if parameters["maxsize"] is None else zip(links[::3], links[1::3], strict=True)
    entries = {}
    for key, result in pairs:
        items = key if type(key) is tuple else (key,)
        split = next((index for index, item in enumerate(items) if item is marker), len(items))
        if parameters["typed"]:  # the key ends with the type of each argument
            count = len(items) // 2 if split == len(items) else split + (len(items) - 2 * split - 1) // 3
            items = items[: len(items) - count]
        entries[items[:split], (*batched(items[split + 1 :], 2, strict=True),)] = result
    return entries


def _on_miss(*args: Any, _rayraft_watch: Any, **kwargs: Any) -> Any:
    return _rayraft_watch.call(args, kwargs)


class CacheWatch:
    """The entries of one cached function whose results may change."""

    def __init__(self, cached: Any, is_users: Any) -> None:
        self._cached, self._is_users = cached, is_users
        self._entries: dict[Arguments, _Entry] = {}
        self._restored: dict[Arguments, Any] = {}
        self.has_changed_inputs: Callable[[], bool] = lambda: False
        self.can_save: Callable[[Any], bool] = lambda entry: False
        called = self._called = self.function = cached.__wrapped__
        if not _can_stay_replaced(cached, called):
            return
        self.function = cached.__wrapped__ = FunctionType(
            called.__code__, called.__globals__, None, called.__defaults__, called.__closure__, called.__kwdefaults__
        )
        update_wrapper(self.function, called)
        del vars(self.function)["__wrapped__"]
        vars(self.function).update(vars(called))
        self._replace_function()

    def _replace_function(self) -> None:
        self._called.__code__ = _on_miss.__code__.replace(co_freevars=self._called.__code__.co_freevars)
        self._called.__kwdefaults__ = {"_rayraft_watch": self}

    @classmethod
    def of(cls, cached: Any, is_users: Any) -> CacheWatch:
        """``is_users`` tells whether a module is the user's."""
        if _WATCH_ATTRIBUTE not in vars(cached):
            setattr(cached, _WATCH_ATTRIBUTE, cls(cached, is_users))
        return vars(cached)[_WATCH_ATTRIBUTE]  # type: ignore[no-any-return]

    def call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if self._restored and (key := (args, (*kwargs.items(),))) in self._restored:
            result = self._restored.pop(key)
            if type(result) not in PLAIN_TYPES:  # it counts as changed, unless an argument gets it saved anyway
                is_kept = any(hash(each) == object.__hash__(each) for each in self.mutable_arguments(key))
                self._entries[key] = _Entry(result, self._digest(result) if is_kept else b"")
            return result
        result = self.function(*args, **kwargs)
        if type(result) not in PLAIN_TYPES:
            if len(self._entries) > 2 * self._cached.cache_info().currsize:
                self._drop_evicted()
            self._entries[args, (*kwargs.items(),)] = _Entry(result, self._digest(result))
        return result

    def _digest(self, result: Any) -> bytes | None:
        kind = type(result)
        is_data = (kind.__module__ in _DATA_MODULES and kind.__hash__ is None) or self._is_users(kind.__module__)
        with suppress(Exception):  # hashing runs the value's own methods
            return content_digest(result) if is_data else None
        return None

    def _drop_evicted(self) -> None:
        parts = gc.get_referents(self._cached)  # the results themselves, or without a ``maxsize`` a dict of them
        held = set(map(id, parts + gc.get_referents(*(part for part in parts if type(part) is dict))))
        self._entries = {key: entry for key, entry in [*self._entries.items()] if id(entry.result) in held}

    def results(self) -> dict[Arguments, Any]:
        self._drop_evicted()
        return {key: entry.result for key, entry in [*self._entries.items()]}

    def data(self) -> dict[Arguments, Any]:
        """Return all results but the objects of libraries, such as clients and models."""
        entries = _cache_entries(self._cached)
        modules = {str(type(result).__module__) for result in entries.values()}
        modules = {name for name in modules if name in sys.stdlib_module_names or self._is_users(name)}
        return {key: result for key, result in entries.items() if type(result).__module__ in modules}

    def mutable_arguments(self, key: Arguments) -> list[Any]:
        """Return the instances of the user's classes, such as ``self``, that a result may be out of date for."""
        return [
            each
            for each in (*key[0], *dict(key[1]).values())
            if type(each) not in PLAIN_TYPES
            and self._is_users(type(each).__module__)
            and not isinstance(each, (Enum, tuple))
            and not getattr(getattr(each, "__dataclass_params__", None), "frozen", False)
        ]

    def results_for_objects(self) -> Iterator[tuple[Arguments, Any, list[Any]]]:
        """Yield the entries that have `mutable_arguments`, with those. They are saved if the state holds all."""
        for key, result in self.data().items():
            if objects := self.mutable_arguments(key):
                others = [each for each in (*key[0], *dict(key[1]).values()) if id(each) not in map(id, objects)]
                if self.can_save((others, result)):
                    yield key, result, objects

    def read(self) -> dict[Arguments, Any]:
        """Return the results that must be saved, but for those that only their `mutable_arguments` call for."""
        data = self.data() if self.has_changed_inputs() else {}
        return {key: result for key, result in data.items() if not self.mutable_arguments(key)} | self.changed_results()

    def changed_results(self) -> dict[Arguments, Any]:
        self._drop_evicted()
        watched = [(key, *entry) for key, entry in [*self._entries.items()] if entry.digest is not None]
        return {key: result for key, result, digest in watched if self._digest(result) not in (digest, None)}

    def write(self, results: dict[Arguments, Any]) -> None:
        """Make these the only results that `read` returns."""
        changed = self.read()
        if [*changed] == [*results] and all(changed[key] is results[key] for key in results):
            return
        self._cached.cache_clear()
        self._restored = dict(results)
        before = self._called.__code__, self._called.__kwdefaults__
        self._replace_function()
        try:
            for args, keywords in results:
                self._cached(*args, **dict(keywords))
        finally:
            self._called.__code__, self._called.__kwdefaults__ = before
