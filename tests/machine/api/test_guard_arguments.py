"""A guard gets the same arguments for every spelling of a call."""

from collections.abc import Callable
from typing import Any

import pytest

from rayraft.machine.api.guards import MethodGuard


def guard_of(method: Callable[..., Any]) -> MethodGuard:
    return MethodGuard(method, lambda self: True)


def test_all_spellings_are_normalized_alike() -> None:
    guard = guard_of(lambda self, name, count=1: None)
    assert guard.normalize(("a", 1), {}) == (("a", 1), {})
    assert guard.normalize(("a",), {}) == (("a", 1), {})
    assert guard.normalize((), {"count": 1, "name": "a"}) == (("a", 1), {})


def test_a_keyword_only_default_is_added() -> None:
    guard = guard_of(lambda self, name, *, count=1: None)
    assert guard.normalize(("a",), {}) == (("a",), {"count": 1})
    with pytest.raises(TypeError):
        guard.normalize(("a", 1), {})


@pytest.mark.parametrize(("args", "kwargs"), [((), {}), (("a", "b"), {}), (("a",), {"name": "a"})])
def test_wrong_arguments_are_refused(args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    with pytest.raises(TypeError):
        guard_of(lambda self, name: None).normalize(args, kwargs)
