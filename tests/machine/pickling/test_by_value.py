"""Classes that are sent by value keep their cached properties. What cannot be sent is named."""

import pickle
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import cache, cached_property
from typing import Any

import cloudpickle
import pytest

from rayraft.machine.api.decorators import command, query
from rayraft.machine.pickling.by_value import dumps_without_source
from rayraft.machine.pickling.unpicklable import unpicklable_member

GUARD = threading.Lock()


class Shelf:
    def __init__(self) -> None:
        self.books: list[str] = []

    @cached_property
    def newest(self) -> str:
        """The last one."""
        return self.books[-1]

    @command
    def add(self, book: str) -> None:
        self.books.append(book)
        self.__dict__.pop("newest", None)

    @query
    def last_timer_id(self) -> str:
        return self.newest


class Guarded(Shelf):
    guard = threading.Lock()


class Guarding(Shelf):
    def add_alone(self, book: str) -> None:
        with GUARD:
            self.books.append(book)


class Stored(Shelf):
    @property
    def stored(self) -> Any:
        return [GUARD for _ in self.books]


@pytest.fixture
def by_value() -> Iterator[None]:
    module = sys.modules[__name__]
    cloudpickle.register_pickle_by_value(module)
    yield
    cloudpickle.unregister_pickle_by_value(module)


def test_class_with_a_cached_property_unpickles_without_importing_rayraft(by_value: Any) -> None:
    code = (
        "import pickle, sys; shelf = pickle.load(sys.stdin.buffer)(); shelf.add('a'); print(shelf.last()); "
        "shelf.add('b'); print(shelf.last(), type(shelf).newest.__doc__, 'rayraft' in sys.modules)"
    )
    plain = type("Plain", (), {name: value for name, value in vars(Shelf).items() if name in ("__init__", "newest")})
    plain.add = lambda self, book: (self.books.append(book), self.__dict__.pop("newest", None))  # type: ignore[attr-defined]
    plain.last = lambda self: self.newest  # type: ignore[attr-defined]
    done = subprocess.run(
        [sys.executable, "-c", code], input=dumps_without_source(plain), capture_output=True, check=True
    )
    assert done.stdout.decode().split("\n")[:2] == ["a", "b The last one. False"]


@pytest.mark.parametrize(
    ("cls", "member"),
    [
        (Shelf, ""),
        (Guarded, "Guarded.guard, a _thread.lock"),
        (Guarding, "Guarding.add_alone, which uses GUARD, a _thread.lock"),
        (Stored, "Stored.stored, which uses GUARD, a _thread.lock"),
    ],
)
def test_unpicklable_class_member_is_identified(by_value: Any, cls: type, member: str) -> None:
    assert unpicklable_member(cls) == member
    if member:
        with pytest.raises((TypeError, pickle.PicklingError)):
            dumps_without_source(cls)


@cache
def fibonacci(number: int) -> int:
    return number if number < 2 else fibonacci(number - 1) + fibonacci(number - 2)


@pytest.mark.usefixtures("by_value")
def test_recursive_cached_function_pickled_by_value_uses_its_own_cache() -> None:
    made = pickle.loads(dumps_without_source(fibonacci))
    assert made is not fibonacci
    assert (made(300), made.cache_info().misses) == (fibonacci(300), 301)
    assert made.cache_parameters() == fibonacci.cache_parameters()


def test_importable_cached_function_is_pickled_by_reference() -> None:
    assert pickle.loads(dumps_without_source(fibonacci)) is fibonacci
