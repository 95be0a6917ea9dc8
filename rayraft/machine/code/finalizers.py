"""Refuse the `weakref.finalize` callbacks that change a state. They live in a table that no snapshot includes."""

import gc
import weakref
from collections.abc import Callable, MutableMapping, MutableSequence, MutableSet
from functools import partial
from typing import Any

from rayraft.errors import BadCall, BadConfiguration
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.code.functions import functions_for_attribute, mentioned_names
from rayraft.machine.code.modules import MAIN_MODULE, Overlay, is_user_module
from rayraft.machine.code.variables import names_used_by
from rayraft.machine.wire.requests import HIDDEN_VARIABLE_RULES

_REGISTRY: dict[Any, Any] = weakref.finalize._registry  # type: ignore[attr-defined]
_PROBLEM = (
    " has registered a callback with weakref.finalize, which a restart would lose. Use weakref.ref(obj, callback) "
    "instead, and keep that reference in an attribute of self"
)


class Finalizers:
    """One is fine if it only frees a resource, or if ``__setstate__`` registers it again."""

    def __init__(self, cls: type, overlay: Overlay | None, can_save: Callable[[Any], bool], *, empty: bool) -> None:
        self._cls, self._overlay, self._can_save = cls, overlay, can_save
        is_used = not empty and "finalize" in names_used_by(cls, overlay, "__init__", *marked_methods(cls))
        self._is_checked = is_used and "finalize" not in names_used_by(cls, overlay, "__setstate__")
        self._from_constructor: set[Any] = set()

    def construct(self, constructor: Callable[[], Any]) -> Any:
        before = set(_REGISTRY)
        obj = constructor()
        self._from_constructor = {*_REGISTRY} - before
        return obj

    def check_constructor(self) -> None:
        if self._is_checked and self._detach(self._from_constructor):
            raise BadConfiguration(self._cls.__name__ + _PROBLEM)

    def refusing(self, command: Callable[..., Any]) -> Callable[..., Any]:
        """Make a command raise BadCall if it leaves a callback that a restart would lose."""

        def run(*args: Any, **kwargs: Any) -> Any:
            before = set(_REGISTRY)
            try:
                return command(*args, **kwargs)
            finally:
                if not APPLY_CONTEXT.predates(HIDDEN_VARIABLE_RULES) and self._detach({*_REGISTRY} - before):
                    raise BadCall(self._cls.__name__ + _PROBLEM)

        return run if self._is_checked else command

    def _detach(self, added: set[Any]) -> list[Any]:
        found = [*filter(self._would_be_lost, added)]
        if found:
            gc.collect()  # so that all nodes agree on which objects are alive
        return [each for each in found if each.detach()]

    def _would_be_lost(self, finalizer: Any) -> bool:
        if (call := finalizer.peek()) is None:
            return False
        obj, function, args, kwargs = call
        if type(obj) is self._cls or not any(map(self._may_reach_state, (function, *args, *kwargs.values()))):
            return False
        return self._can_save(obj) and not _restores_finalizers(type(obj))

    def _may_reach_state(self, value: Any) -> bool:
        if type(value) is partial:
            return any(map(self._may_reach_state, (value.func, *value.args, *value.keywords.values())))
        value = getattr(value, "__self__", value)
        module = str(getattr(value, "__module__", "builtins"))
        is_users = is_user_module(module) if self._overlay is None else module in self._overlay.sources
        is_container = isinstance(value, (MutableMapping, MutableSequence, MutableSet))
        return is_container or is_users or module in (MAIN_MODULE, self._cls.__module__)


def _restores_finalizers(cls: type) -> bool:
    """Return whether ``__setstate__``, or a method that it names, mentions ``finalize``."""
    names = {"__setstate__"}
    for _ in range(2):
        functions = [function for name in names for function in functions_for_attribute(cls, name)]
        names = names.union(*(mentioned_names(function.__code__) for function in functions))
    return "finalize" in names
