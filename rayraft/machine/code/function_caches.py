"""Notice the results in a `functools.lru_cache` that are changed after the function has returned them.

Such a cache can neither be read nor filled, so its function is replaced in place. Only a miss runs that function.
"""

import gc
import inspect
from contextlib import suppress
from functools import cache, update_wrapper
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
    """Leave a function alone that is also called directly, or that would reach the recursion limit sooner."""
    if type(cached) is not _CACHED_FUNCTION or type(function := cached.__wrapped__) is not FunctionType:
        return False
    code, outer = function.__code__, function.__globals__.get(function.__qualname__.partition(".")[0])
    is_called_directly = function is outer or function is inspect.getattr_static(outer, function.__name__, None)
    names = mentioned_names(code) if outer is not cached else cloudpickle_private.extract_code_globals(code)
    is_recursive = function.__name__ in {*names, *code.co_freevars}
    return not (is_called_directly or is_recursive or code.co_flags & _RESUMABLE)


def _on_miss(*args: Any, _rayraft_watch: Any, **kwargs: Any) -> Any:
    return _rayraft_watch.call(args, kwargs)


class CacheWatch:
    """The entries of one cached function whose results may change."""

    def __init__(self, cached: Any, is_users: Any) -> None:
        self._cached, self._is_users = cached, is_users
        self._entries: dict[Arguments, _Entry] = {}
        self._restored: dict[Arguments, Any] = {}
        called = cached.__wrapped__
        self._function = cached.__wrapped__ = FunctionType(
            called.__code__, called.__globals__, None, called.__defaults__, called.__closure__, called.__kwdefaults__
        )
        update_wrapper(self._function, called)
        del vars(self._function)["__wrapped__"]
        vars(self._function).update(vars(called))
        called.__code__ = _on_miss.__code__.replace(co_freevars=called.__code__.co_freevars)
        called.__kwdefaults__ = {"_rayraft_watch": self}

    @classmethod
    def of(cls, cached: Any, is_users: Any) -> CacheWatch:
        """``is_users`` tells whether a module is the user's."""
        if _WATCH_ATTRIBUTE not in vars(cached):
            setattr(cached, _WATCH_ATTRIBUTE, cls(cached, is_users))
        return vars(cached)[_WATCH_ATTRIBUTE]  # type: ignore[no-any-return]

    def call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if self._restored and (key := (args, (*kwargs.items(),))) in self._restored:
            self._entries[key] = _Entry(self._restored[key], b"")  # which no result matches
            return self._restored.pop(key)
        result = self._function(*args, **kwargs)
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

    def read(self) -> dict[Arguments, Any]:
        """Return the changed results."""
        self._drop_evicted()
        watched = [(key, *entry) for key, entry in [*self._entries.items()] if entry.digest is not None]
        return {key: result for key, result, digest in watched if self._digest(result) not in (digest, None)}

    def write(self, results: dict[Arguments, Any]) -> None:
        """Make these the only changed results."""
        changed = self.read()
        if changed.keys() == results.keys() and all(changed[key] is results[key] for key in results):
            return
        self._cached.cache_clear()
        self._restored = dict(results)
        for args, keywords in results:
            self._cached(*args, **dict(keywords))
