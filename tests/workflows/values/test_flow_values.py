"""Replay of values that the generated workflows lack: arrays, library objects, generators and receivers."""

import asyncio
import collections
import contextvars
import random
import threading
from functools import partial, wraps
from typing import Any

import numpy as np
import pydantic
import pytest

from rayraft import Flow, FlowStopped, step
from rayraft.workflows.engine.failures import is_cleaning_up
from tests.coordination.support import Processes, Thread
from tests.workflows.support import anew, crash, do, log  # noqa: F401


def replayed(processes: Processes, main: Any) -> Any:
    """Return what a function returns on replay."""
    _, coord = processes.new()
    crash(Flow(coord, "main", lambda: (main(), do("end"))[0]), before="end")
    return Flow(coord, "main", lambda: (main(), do("end"))[0]).result()


class Slotted:
    __slots__ = ("count",)

    def __init__(self) -> None:
        self.count = 0


@pytest.mark.parametrize(
    ("make", "change", "show"),
    [
        (lambda: np.zeros(3), lambda array: array.fill(2) or None, list),
        (lambda: np.ma.masked_array([1.0, 2.0], mask=[0, 1]), lambda array: float(array.sum()), str),
        (lambda: random.Random(1), lambda dice: dice.random(), lambda dice: dice.random()),
        (lambda: collections.deque([1, 2], maxlen=2), lambda queue: queue.append(3), list),
        (lambda: collections.Counter("ab"), lambda counter: counter.update("bc"), dict),
        (lambda: collections.OrderedDict(a=1, b=2), lambda pairs: pairs.move_to_end("a"), list),
        (Slotted, lambda slotted: setattr(slotted, "count", 5), lambda slotted: slotted.count),
        (lambda: np.random.default_rng(1), lambda dice: dice.random(), lambda dice: dice.random()),
        (lambda: iter([1, 2, 3]), next, list),
        (lambda: (number for number in range(3)), sum, list),
    ],
)
def test_step_mutation_of_its_argument_is_replayed(processes: Processes, make: Any, change: Any, show: Any) -> None:
    changing = step(lambda value: (log.do("changed"), change(value))[1])

    def main(changing: Any = changing) -> Any:
        return changing(value := make()), show(value)

    assert replayed(processes, main) == main(change)
    assert log == ["changed", "end"]


class Table:
    def __init__(self, rows: Any) -> None:
        self.rows = rows

    @step
    def total(self, more: Any) -> float:
        log.do("total")
        return float((self.rows + more).sum())


def use_rows(rows: Any) -> Any:
    return Table(rows).total(rows), do("end")


@pytest.mark.parametrize("is_older_history", [False, True])
def test_arrays_match_by_content_and_by_older_hashes(
    processes: Processes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_older_history: bool
) -> None:
    _, coord = processes.new()
    rows = np.ones((2, 3), order="F")
    with monkeypatch.context() as patch:
        if is_older_history:
            patch.setattr("rayraft.machine.hashing.content._converter_for", lambda cls: None)
        crash(Flow(coord, "main", use_rows, rows), before="end")
    assert Flow(coord, "main", use_rows, rows if is_older_history else rows.copy("C")).result()[0] == 12
    assert log == ["total", "end"]
    assert "different arguments" not in caplog.text


def test_partly_consumed_generator_argument_stops_the_replay(processes: Processes) -> None:
    def main() -> Any:
        numbers = (number for number in range(3))
        return step(lambda numbers: next(numbers))(numbers), next(numbers)

    with pytest.raises(FlowStopped, match="part of a generator"):
        replayed(processes, main)


def test_replay_returns_the_recorded_result_when_a_captured_variable_differs(processes: Processes) -> None:
    versions = [["later"], ["first"]]

    def main() -> Any:
        files = versions.pop()
        return step(lambda: files)()

    assert replayed(processes, main) == ["first"]


class Client:
    def __init__(self, account: int) -> None:
        self.account, self.connection, self.lock = account, None, threading.Lock()

    @step
    def balance(self) -> int:
        self.connection = self.connection or threading.Lock()
        return log.do(self.account)  # type: ignore[no-any-return]


def test_method_step_replays_on_a_new_instance_that_differs_only_in_its_connections(processes: Processes) -> None:
    assert replayed(processes, lambda: [(client := Client(1)).balance(), client.balance()]) == [1, 1]
    assert log == [1, 1, "end"]


def test_method_step_on_an_instance_with_different_data_stops_the_replay(processes: Processes) -> None:
    accounts = [2, 1]
    with pytest.raises(FlowStopped, match="on an object with different attributes"):
        replayed(processes, lambda: Client(accounts.pop()).balance())


def test_a_replay_that_skips_a_completed_step_stops_the_run(processes: Processes) -> None:
    _, coord = processes.new()
    crash(Flow(coord, "main", lambda: do("charge") + do("end")), before="end")
    with pytest.raises(FlowStopped, match=r"was do\('charge'\), but the workflow now returns without"):
        Flow(coord, "main", lambda: "free").result()


def test_steps_in_a_finally_block_are_not_executed_when_ctrl_c_interrupts_the_run(processes: Processes) -> None:
    def main() -> None:
        try:
            do("work")
        finally:
            do("clean up")

    _, coord = processes.new()
    crash(Flow(coord, "main", main), before="work")
    Flow(coord, "main", main).result()
    assert log == ["work", "clean up"]


def test_is_cleaning_up_returns_true_only_inside_a_finally_block() -> None:
    def call_here() -> list[bool]:
        def main() -> list[bool]:
            found = []
            while found.append(is_cleaning_up(None)) or len(found) < 2:
                pass
            try:
                found.append(is_cleaning_up(None))
            finally:
                found.append(is_cleaning_up(None))
            return [*found, is_cleaning_up(None)]

        return main()

    assert call_here() == [False, False, False, True, False]


def in_threads(*calls: Any) -> list[Any]:
    """Make each call in a thread of its own, one after the other."""
    return [Thread(partial(contextvars.copy_context().run, call)).result() for call in calls]


def test_replay_tells_concurrent_threads_apart_by_the_closure_variables_of_their_steps(processes: Processes) -> None:
    orders = [(2, 1), (1, 2)]

    def main() -> Any:
        order = orders.pop()
        calls = [(lambda client: step(lambda: client.account))(Client(number)) for number in order]
        return dict(zip(order, in_threads(*calls), strict=True))

    assert replayed(processes, main) == {1: 1, 2: 2}


def test_changed_first_step_of_a_thread_stops_the_replay_without_rerunning(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayraft.workflows.engine.execution.THREAD_WAIT_SECONDS", 0.01)
    cookies = ["later", "first"]
    with pytest.raises(FlowStopped, match="starts a thread"):
        replayed(processes, lambda: in_threads(lambda: do(cookies.pop())))
    assert log == ["first"]


def test_step_mutation_through_a_callback_is_replayed(processes: Processes) -> None:
    crawl = step(lambda visit: visit(log.do(1)))

    def main() -> Any:
        one, other, third = [], [], {}
        for callback in (lambda page: one.append(page), other.append, partial(third.setdefault, "page")):
            crawl(callback)
        return one, other, third

    assert replayed(processes, main) == ([1], [1], {"page": 1})
    assert log == [1, 1, 1, "end"]


@pytest.mark.parametrize("fail", [lambda: pydantic.TypeAdapter(int).validate_python("x"), lambda: None.missing])
def test_error_from_native_code_keeps_its_class_on_replay(processes: Processes, fail: Any) -> None:
    failing = step(lambda: fail())

    def main(failing: Any = failing) -> Any:
        try:
            failing()
        except Exception as error:
            return type(error).__name__, str(error), getattr(error, "name", None)
        return None

    assert replayed(processes, main) == main(fail)


def test_unpicklable_step_error_stops_the_replay(processes: Processes) -> None:
    class Unique(Exception):
        lock = threading.Lock()

    @step
    def fail() -> None:
        raise Unique

    def main() -> None:
        with pytest.raises(Unique):
            fail()

    with pytest.raises(FlowStopped, match="raised a Unique, which cannot be pickled"):
        replayed(processes, main)


def test_concurrent_appends_to_a_shared_list_replay_in_the_original_order(processes: Processes) -> None:
    @step
    async def add(results: list[int], number: int) -> None:
        results.append(log.do(number))
        await asyncio.sleep(0.001 * (6 - number))

    async def main() -> list[int]:
        results: list[int] = []

        async def visit(number: int) -> None:
            await asyncio.sleep(0.001 * number)
            await add(results, number)

        await asyncio.gather(*map(visit, range(6)))
        return results

    assert [*replayed(processes, lambda: asyncio.run(main())), "end"] == log


def test_replaying_a_wrapped_async_step_sets_the_asyncio_event_that_it_originally_set(processes: Processes) -> None:
    async def prepare(ready: asyncio.Event) -> int:
        ready.set()
        return 1

    wrapped = step(wraps(prepare)(lambda ready: prepare(ready)))

    async def main() -> Any:
        return await asyncio.gather((ready := asyncio.Event()).wait(), wrapped(ready))

    assert replayed(processes, lambda: asyncio.run(main())) == [True, 1]


@pytest.mark.long
def test_anyio_cancel_scope_cancels_a_hanging_step(processes: Processes) -> None:
    anyio = pytest.importorskip("anyio")

    @step
    async def hang() -> None:
        await asyncio.Future()

    async def main() -> bool:
        with anyio.move_on_after(0.5) as scope:  # if it expired before it is entered, anyio would set no timer
            await hang()
        return bool(scope.cancelled_caught)

    assert replayed(processes, lambda: asyncio.run(main()))
