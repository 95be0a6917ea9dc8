"""The workflow API as sequential Python: a child is a function call, and no wait takes time."""

import asyncio
import inspect
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from rayraft.errors import BadCall
from tests.workflows.differential.families.world import MESSAGE, result_of, world


class Ledger:
    def __init__(self, corrected: str) -> None:
        self._corrected = corrected
        self.effects: set[tuple[str, int]] = set()
        self.runs: dict[str, tuple[int, int]] = {}  # the argument and the result

    def perform(self, label: str, x: int, bug: str) -> int:
        self.effects.add((label, x))
        return result_of(label, x, self._corrected)


class Finished:
    def __init__(self, value: Any) -> None:
        self._value = value

    def result(self) -> Any:
        return self._value

    def __await__(self) -> Any:
        yield from ()
        return self._value


class Call:
    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._function(*args, **kwargs)

    def remote(self, *args: Any, **kwargs: Any) -> Finished:
        return Finished(self._function(*args, **kwargs))


class Flow:
    def __init__(self, coordinator: Any, name: str, function: Callable[[int], Any], x: int) -> None:
        self._name, self._function, self._x = name, function, x
        self.start, self.result = Call(self._start), Call(lambda: world.ledger.runs[self._start()._name][1])

    def options(self, **_: Any) -> Flow:
        return self

    def _start(self) -> Flow:
        if self._name not in (runs := world.ledger.runs):
            with ThreadPoolExecutor(1) as pool:  # a thread can have only one event loop
                runs[self._name] = self._x, pool.submit(self._call).result()
        if runs[self._name][0] != self._x:
            raise BadCall(f"{self._name} has other arguments")
        return self

    def _call(self) -> Any:
        found = self._function(self._x)
        return asyncio.run(found) if inspect.iscoroutine(found) else found


def step(function: Any = None, **options: Any) -> Any:
    return Call if function is None else Call(function)


def wait(futures: list[Any]) -> list[Any]:
    return [each.result() for each in futures]


def wait_first(futures: list[Any]) -> Any:
    return futures[0]


sleep, receive = Call(lambda *_, **__: None), Call(lambda: MESSAGE)
