"""Give the functions of a pickle the code that their stored source calls for (`stored_source`)."""

from collections.abc import Callable
from functools import partial
from types import CodeType, FunctionType
from typing import Any

from rayraft.machine.pickling.generated_methods import generate_methods, is_generated
from rayraft.machine.pickling.stored_source import load_code, load_code_without_source


class SourceLoader:
    """Wraps cloudpickle's helpers in one pickle. ``is_foreign`` tells whether code stands for another Python's."""

    def __init__(self, is_foreign: Callable[[Any], bool]) -> None:
        self._is_foreign = is_foreign
        self._loaded: dict[int, tuple[CodeType, CodeType]] = {}  # the pickle's code and its replacement, by ID
        self._generated: set[FunctionType] = set()

    def wrap(self, name: str, helper: Any) -> Any:
        """Return what to call in place of the ``helper`` of this name."""
        match name:
            case "_make_function":
                return partial(self._make_function, helper)
            case "_function_setstate":
                return partial(self._set_function_state, helper)
            case "_class_setstate":
                return partial(self._set_state, helper)
        return helper

    def _make_function(self, make: Callable[..., Any], code: CodeType, variables: dict[str, Any], *rest: Any) -> Any:
        if (loaded := self._loaded.get(id(code))) is not None:
            return make(loaded[1], variables, *rest)
        if not self._is_foreign(code):
            return make(load_code_without_source(code, variables), variables, *rest)
        function = make(code, variables, *rest)
        if is_generated(code.co_qualname, variables):
            self._generated.add(function)
        return function

    def _set_function_state(self, set_state: Callable[..., Any], function: FunctionType, state: Any) -> None:
        if self._generated and _is_among(state[0].get("__wrapped__"), self._generated):  # a dataclass's ``__repr__``
            self._generated.add(function)
        set_state(function, state)

    def _set_state(self, set_class_state: Callable[..., Any], target: Any, state: Any) -> Any:
        if isinstance(target, type):
            if self._generated:
                generate_methods(target, state[0], partial(_is_among, functions=self._generated))
            return set_class_state(target, state)
        if (code := load_code(None if self._is_foreign(target) else target, state[1])) is not None:
            self._loaded[id(target)] = target, code
        return target


def _is_among(value: Any, functions: set[FunctionType]) -> bool:
    return type(value) is FunctionType and value in functions
