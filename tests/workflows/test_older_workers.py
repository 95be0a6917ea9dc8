"""What the `multiprocessing` workers of rayraft 2.0 stored, where a script's classes were in ``__mp_main__``."""

import pickle
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import cloudpickle
import pytest

import rayraft
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.sealed import Sealed, same
from rayraft.machine.wire.requests import WORKER_SCRIPT_RULES
from rayraft.testing import Sandbox
from tests.coordination.support import Processes
from tests.workflows.support import anew, crash, do, log  # noqa: F401

type DefineClass = Callable[[str], Any]


@pytest.fixture
def define_in(monkeypatch: pytest.MonkeyPatch) -> DefineClass:
    """Return a function that defines a script's class as a worker does that knows the script by the given name."""
    script = sys.modules["__main__"]
    monkeypatch.setitem(sys.modules, "__mp_main__", script)

    def define(module: str) -> Any:
        namespace = {"__name__": module}
        exec("class Item:\n    def __init__(self, number):\n        self.number = number", namespace)
        monkeypatch.setattr(script, "Item", namespace["Item"], raising=False)
        return namespace["Item"]

    return define


@pytest.fixture
def coordinator() -> Iterator[Any]:
    with Sandbox() as sandbox:
        yield sandbox.start(rayraft.Coordinator)


@pytest.mark.parametrize(("rules", "is_same"), [(WORKER_SCRIPT_RULES - 1, False), (WORKER_SCRIPT_RULES, True)])
def test_value_equals_its_copy_except_in_an_older_log(
    define_in: DefineClass, monkeypatch: pytest.MonkeyPatch, rules: int, is_same: bool
) -> None:
    stored = pickle.dumps(define_in("__mp_main__")(1), 5)
    current = define_in("__main__")
    copy = pickle.loads(stored)
    assert type(copy) is current
    monkeypatch.setattr(APPLY_CONTEXT, "rules", rules)
    monkeypatch.setattr(APPLY_CONTEXT, "services", object())  # as in a command
    assert same(Sealed(stored), Sealed(cloudpickle.dumps(copy, 5))) is is_same
    assert not same(Sealed(stored), Sealed(cloudpickle.dumps(current(2), 5)))


def test_finished_parts_stay_finished(define_in: DefineClass, coordinator: Any) -> None:
    def process(cls: Any, count: int) -> list[int]:
        numbers = []
        for part in rayraft.Progress(coordinator, "parts", items=[cls(number) for number in range(count)]):
            with part:
                numbers.append(part.key.number)
        return numbers

    assert process(define_in("__mp_main__"), 2) == [0, 1]
    assert process(define_in("__main__"), 3) == [2]


def handle_items() -> Any:
    cls = sys.modules["__main__"].Item
    handle(cls(1))
    with ThreadPoolExecutor(1) as pool:
        pool.submit(handle, cls(2)).result()
    do("middle")
    handle(cls(1))
    return do("end")


@rayraft.step
def handle(item: Any) -> None:
    log.do(f"handle {item.number}")


def test_unfinished_run_resumes(define_in: DefineClass, processes: Processes) -> None:
    _, coordinator = processes.new()
    define_in("__mp_main__")
    crash(rayraft.Flow(coordinator, "run", handle_items), before="middle")
    define_in("__main__")
    crash(rayraft.Flow(coordinator, "run", handle_items), before="end")
    assert rayraft.Flow(coordinator, "run", handle_items).result() == "end"
    assert log == ["handle 1", "handle 2", "middle", "handle 1", "end"]
