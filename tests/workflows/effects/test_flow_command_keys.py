"""A command that was applied but not recorded is not applied again, and one that should run again does."""

# ruff: noqa: F811
import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import datetime
from typing import Any
from unittest import mock

import pytest

import rayraft
from rayraft import Flow, Latch, Queue
from rayraft.client.handle import group_of
from rayraft.client.transactions import TransactionView
from rayraft.errors import BadCall
from rayraft.testing import Sandbox
from rayraft.workflows.effects import command_keys
from rayraft.workflows.engine import worker
from rayraft.workflows.engine.recording import Recorder
from tests.coordination.support import Processes
from tests.sharding.test_handle import kv as sharded  # noqa: F401
from tests.sharding.test_handle import stores  # noqa: F401
from tests.support import until
from tests.workflows.effects.test_flow_object_calls import INCREMENTS, bump, coord, increment, kv, sandbox  # noqa: F401
from tests.workflows.support import Crash, anew, crash, do, kept, log  # noqa: F401

pytestmark = pytest.mark.usefixtures("kept")


@contextmanager
def crashes_before_recording(call: str = "", skip: int = 0) -> Iterator[None]:
    """Crash instead of recording the first call to an object whose text contains ``call``, after ``skip`` of them."""
    write, seen = Recorder.write, []

    def crashing(recorder: Recorder, entry: Any) -> Any:
        if entry.is_step and call in entry.call and not entry.call.startswith("do("):
            seen.append(entry)
        if len(seen) > skip:
            recorder._run.stop_as_crashed(Crash())  # raising it would end the background loop
            return None
        return (yield from write(recorder, entry))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Recorder, "write", crashing)
        with pytest.raises(Crash):
            yield


def interrupted(run: Flow, call: str = "", skip: int = 0) -> Flow:
    with crashes_before_recording(call, skip):
        run.result()
    return run


def call(body: Callable[..., Any], *args: Any) -> Any:
    value = body(*args)
    return asyncio.run(value) if asyncio.iscoroutine(value) else value


def count(kv: Any, *_: Any) -> Any:
    return kv.increment("n")


def entries(coord: Any, name: str = "run") -> list[str]:
    return [key for key, _ in coord.run(name)[4]]


class Counter:
    def __init__(self) -> None:
        self.calls, self.is_open, self.items = 0, False, ["a", "b"]

    @rayraft.command
    def enter(self) -> int:
        self.calls += 1
        if not self.is_open:
            raise ValueError(f"closed at call {self.calls}")
        return self.calls

    @rayraft.command
    def open(self) -> None:
        self.is_open = True

    @rayraft.command(when=lambda self: bool(self.items))
    def take(self) -> str:
        return self.items.pop(0)


@pytest.fixture
def counter(sandbox: Sandbox) -> Any:
    return sandbox.start(Counter)


# --- the key is the same ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", [how for how in INCREMENTS if how != "batch"])
def test_a_crash_before_the_record_does_not_repeat_a_command(coord: Any, kv: Any, how: str) -> None:
    run = interrupted(Flow(coord, "run", call, increment, how, kv))
    assert kv.get("n") == 1
    assert (run.result(), kv.get("n")) == (1, 1)


def batch_of_two(kv: Any) -> Any:
    with kv.batch() as batch:
        batch.increment("n")
        batch.increment("n")
    return batch.results


def test_a_crash_before_the_record_does_not_repeat_a_batch(coord: Any, kv: Any) -> None:
    assert (interrupted(Flow(coord, "run", batch_of_two, kv)).result(), kv.get("n")) == ([1, 2], 2)


@pytest.mark.parametrize("how", ["blocking", "remote", "await", "transaction"])
def test_a_crash_before_the_record_does_not_repeat_a_sharded_command(coord: Any, sharded: Any, how: str) -> None:
    assert (interrupted(Flow(coord, "run", call, increment, how, sharded)).result(), sharded.get("n")) == (1, 1)


def test_a_crash_before_the_record_does_not_repeat_a_sharded_batch(coord: Any, sharded: Any) -> None:
    assert (interrupted(Flow(coord, "run", batch_of_two, sharded)).result(), sharded.get("n")) == ([1, 2], 2)


def test_repeated_crashes_do_not_repeat_a_command(coord: Any, kv: Any) -> None:
    run = Flow(coord, "run", count, kv)
    for _ in range(5):
        interrupted(run)
    assert (run.result(), kv.get("n")) == (1, 1)


def pipeline(kv: Any) -> Any:
    return rayraft.get([kv.increment.remote("n") for _ in range(20)])


def test_a_retry_that_drops_nothing_does_not_repeat_a_command_in_flight(coord: Any, kv: Any) -> None:
    run = interrupted(Flow(coord, "run", count, kv))
    assert run.terminate()
    assert run.retry()
    assert (run.result(), kv.get("n")) == (1, 1)


def test_a_run_that_may_have_passed_a_barrier_of_another_coordinator_stops(sandbox: Sandbox, coord: Any) -> None:
    barrier = rayraft.Barrier(sandbox.start(rayraft.Coordinator, name="other"), "gate", 1)
    run = interrupted(Flow(coord, "run", lambda: barrier.wait()))
    with pytest.raises(rayraft.FlowStopped, match="cannot tell whether"):
        run.result()
    assert run.retry()
    assert run.result() == 0


def test_equal_commands_in_flight_are_each_applied_once_and_in_order(coord: Any, kv: Any) -> None:
    assert (interrupted(Flow(coord, "run", pipeline, kv), skip=5).result(), kv.get("n")) == ([*range(1, 21)], 20)


async def in_tasks(kv: Any) -> Any:
    async def task() -> Any:
        return await kv.increment.remote("n")

    return sorted(await asyncio.gather(task(), task(), task()))


def test_equal_commands_of_several_tasks_are_each_applied_once(coord: Any, kv: Any) -> None:
    assert (interrupted(Flow(coord, "run", in_tasks, kv)).result(), kv.get("n")) == ([1, 2, 3], 3)


def take(counter: Any, is_remote: bool) -> Any:
    return counter.take.remote().result() if is_remote else counter.take()


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_crash_does_not_lose_the_item_of_a_waiting_command(coord: Any, counter: Any, is_remote: bool) -> None:
    assert (interrupted(Flow(coord, "run", take, counter, is_remote)).result(), counter.take()) == ("a", "b")


def enter(counter: Any) -> Any:
    return counter.enter()


def test_a_resumed_run_gets_the_first_exception(coord: Any, counter: Any) -> None:
    run = interrupted(Flow(coord, "run", enter, counter))
    counter.open()
    with pytest.raises(ValueError, match="closed at call 1"):
        run.result()


def execute_next(coord: Any) -> None:
    run = worker.take_run_from_shared_pool(coord, 30)
    assert run is not None
    worker.execute_run(run)


def test_a_worker_that_takes_over_does_not_repeat_a_command(processes: Processes, kv: Any) -> None:
    coord = processes.new()[1]
    Flow(coord, "run", count, kv).start()
    with crashes_before_recording():
        execute_next(coord)
    execute_next(coord)
    assert (Flow(coord, "run").result(30), kv.get("n")) == (1, 1)


def count_after_a_pause(kv: Any) -> Any:
    count(kv)
    rayraft.sleep(3600)
    return count(kv)


def test_a_suspension_keeps_the_nonce(sandbox: Sandbox, coord: Any, kv: Any) -> None:
    run = Flow(coord, "run", count_after_a_pause, kv).start()
    sandbox.advance(60)
    assert (run.status()["state"], entries(coord)[0]) == ("resting", command_keys.NONCE)
    sandbox.advance(3600)
    assert run.result(30) == 2


def use_primitives(other: Any) -> Any:
    return Queue(other, "mails").put("hello"), Latch(other, "latch", 3).count_down()


@pytest.mark.parametrize("method", ["put", "count_down"])
def test_a_crash_does_not_repeat_a_command_to_another_coordinator(sandbox: Sandbox, coord: Any, method: str) -> None:
    other = sandbox.start(rayraft.Coordinator, name="other")
    assert interrupted(Flow(coord, "run", use_primitives, other), method).result() == (True, 2)
    assert (Queue(other, "mails").qsize(), Latch(other, "latch", 3).left()) == (1, 2)


@pytest.mark.parametrize("is_full", [False, True])
def test_a_crash_does_not_repeat_a_put_to_a_bounded_queue_of_another_coordinator(
    sandbox: Sandbox, coord: Any, is_full: bool
) -> None:
    other = sandbox.start(rayraft.Coordinator, name="other")
    jobs = Queue(other, "q", maxsize=2)
    jobs.put_many("xy" if is_full else "")

    def make_room() -> None:
        until(lambda: other.look("queue/q")["waiting"])
        assert [jobs.get(), jobs.get()] == [*"xy"]

    with ThreadPoolExecutor() as pool:
        consumed = pool.submit(make_room if is_full else list)
        run = interrupted(Flow(coord, "run", lambda: jobs.put_many("ab", timeout=30)), "put")
        consumed.result()
    assert run.result() == 2
    assert [jobs.get() for _ in range(jobs.qsize())] == [*"ab"]


# --- transactions -----------------------------------------------------------------------------------------------------


@rayraft.transaction
def withdraw(kv: Any) -> Any:
    if kv["balance"] < 5:
        raise ValueError("insufficient funds")
    kv["balance"] -= 5
    return kv["balance"]


def pay(kv: Any) -> Any:
    return withdraw(kv)


def test_a_committed_transaction_is_not_run_on_its_own_writes(coord: Any, kv: Any) -> None:
    kv.put("balance", 7)
    assert (interrupted(Flow(coord, "run", pay, kv)).result(), kv.get("balance")) == (2, 2)


def test_a_transaction_keeps_the_result_of_the_attempt_that_committed(
    coord: Any, kv: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit, deposits = TransactionView._commit, [10]

    def conflicting(view: TransactionView, handle: Any) -> bool:
        if deposits:
            kv.increment("balance", deposits.pop())
        return commit(view, handle)

    monkeypatch.setattr(TransactionView, "_commit", conflicting)
    kv.put("balance", 7)
    assert (interrupted(Flow(coord, "run", pay, kv)).result(), kv.get("balance")) == (12, 12)


def test_a_transaction_that_crashed_before_its_commit_runs_again(coord: Any, kv: Any) -> None:
    late: list[Callable[[], bool]] = []

    def delayed(view: TransactionView, handle: Any) -> bool:
        late.append(lambda: handle.commit({}, {}, {"balance": 2}, []))
        raise Crash

    kv.put("balance", 7)
    run = Flow(coord, "run", pay, kv)
    with mock.patch.object(TransactionView, "_commit", delayed), pytest.raises(Crash):
        run.result()
    kv.put("balance", 20)
    assert (run.result(), late[0](), kv.get("balance")) == (15, False, 15)


# --- the key differs --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["blocking", "remote", "transaction"])
def test_a_run_that_is_created_again_repeats_its_command(coord: Any, kv: Any, how: str) -> None:
    assert interrupted(Flow(coord, "run", increment, how, kv)).forget()
    assert Flow(coord, "run", increment, how, kv).result() == 2


def three_rounds(kv: Any) -> Any:
    if (total := kv.increment("n")) < 3 and log.do("round") and len(log) < 9:
        rayraft.continue_as_new(kv)
    return total


def test_each_round_of_continue_as_new_sends_its_command(coord: Any, kv: Any) -> None:
    assert Flow(coord, "run", three_rounds, kv).result() == 3


@pytest.mark.parametrize("by_operator", [False, True])
def test_a_retry_sends_a_command_that_raised_again(coord: Any, counter: Any, by_operator: bool) -> None:
    for number in (1, 2):
        with pytest.raises(ValueError, match=f"closed at call {number}"):
            (run := Flow(coord, "run", enter, counter)).result()
        assert not by_operator or run.retry()
    counter.open()
    assert Flow(coord, "run", enter, counter).result() == 3


def enter_and_count(counter: Any, kv: Any) -> Any:
    entered, counted = counter.enter.remote(), kv.increment.remote("n")
    return counted.result(), entered.result()


def test_a_retry_sends_a_command_again_that_precedes_a_completed_one(coord: Any, counter: Any, kv: Any) -> None:
    with pytest.raises(ValueError, match="closed"):
        Flow(coord, "run", enter_and_count, counter, kv).result()
    counter.open()
    assert Flow(coord, "run", enter_and_count, counter, kv).result() == (1, 2)


def count_twice(how: str, kv: Any) -> Any:
    kv.increment("other")
    total = increment(how, kv)
    do("end")
    if total == 1:
        raise ValueError("too early")
    return total


@pytest.mark.parametrize("how", ["blocking", "transaction"])
def test_a_rewind_sends_the_dropped_commands_again(coord: Any, kv: Any, how: str) -> None:
    with pytest.raises(ValueError, match="too early"):
        (run := Flow(coord, "run", count_twice, how, kv)).result()
    assert run.retry(step=2)
    assert (run.result(), kv.get("other")) == (2, 1)


def test_truncating_an_unfinished_run_sends_the_dropped_commands_again(coord: Any, kv: Any) -> None:
    """The coordinator drops the nonce by itself, although it precedes the entries that remain."""
    crash(run := Flow(coord, "run", count_twice, "blocking", kv), "end")
    run.status()  # waits until the run has been handed back
    assert entries(coord) == [command_keys.NONCE, ":1", ":2"]
    assert coord.forget_run("run", 2)
    assert entries(coord) == [":1"]
    assert run.result() == 2


def family(coord: Any, kv: Any) -> Any:
    return [count(kv), *(Flow(coord, name, count, kv).result() for name in ("first", "second"))]


def test_children_have_their_own_keys(coord: Any, kv: Any) -> None:
    assert Flow(coord, "run", family, coord, kv).result() == [1, 2, 3]


def on_tick(_: datetime, kv: Any) -> None:
    count(kv)


def test_each_tick_of_a_schedule_has_its_own_keys(sandbox: Sandbox, coord: Any, kv: Any) -> None:
    rayraft.Schedule(coord, "hourly", "0 * * * *", on_tick, kv).start()
    for ticks in (1, 2, 3):
        sandbox.advance(3600)
        assert kv.get("n") == ticks


def test_a_run_of_another_coordinator_has_its_own_keys(sandbox: Sandbox, coord: Any, kv: Any) -> None:
    interrupted(Flow(coord, "run", count, kv))
    assert Flow(sandbox.start(rayraft.Coordinator, name="other"), "run", count, kv).result() == 2


def test_a_restored_coordinator_has_its_own_keys(coord: Any, kv: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A restore keeps the history and changes the cluster ID."""
    monkeypatch.setattr(group_of(coord), "_cluster_id", "original", raising=False)
    run = interrupted(Flow(coord, "run", count, kv))
    monkeypatch.setattr(group_of(coord), "_cluster_id", "restored")
    assert run.result() == 2


def test_another_method_at_the_same_position_is_applied(coord: Any, kv: Any) -> None:
    interrupted(Flow(coord, "run", count, kv))
    Flow(coord, "run", lambda kv: kv.put("m", 1), kv).result()
    assert (kv.get("n"), kv.get("m")) == (1, 1)


def count_with_own_key(kv: Any) -> Any:
    own = kv.options(idempotency_key="once")
    with kv.options(idempotency_key="batch").batch() as batch:
        batch.increment("m")
    return own.increment("n"), own.increment.remote("n").result(), batch.results


def test_the_users_own_key_takes_precedence(coord: Any, kv: Any) -> None:
    assert [Flow(coord, name, count_with_own_key, kv).result() for name in "ab"] == [(1, 1, [1])] * 2


# --- the cost ---------------------------------------------------------------------------------------------------------


def three_commands(kv: Any) -> None:
    for _ in range(3):
        kv.increment("n")
    do("end")


def test_keys_cost_one_entry_per_history(coord: Any, kv: Any) -> None:
    crash(Flow(coord, "run", three_commands, kv), "end")
    assert entries(coord) == [command_keys.NONCE, ":1", ":2", ":3"]


def without_commands(coord: Any, kv: Any) -> None:
    do(kv.get("n", 0))
    Queue(coord, "mails").put("hello")
    do("end")


def test_a_run_without_commands_to_other_groups_stores_no_nonce(coord: Any, kv: Any) -> None:
    crash(Flow(coord, "run", without_commands, coord, kv), "end")
    assert command_keys.NONCE not in entries(coord)


# --- the user's key on something that sends several commands ----------------------------------------------------------


@pytest.mark.parametrize(
    "build",
    [rayraft.Lock, rayraft.Semaphore, rayraft.Election, Queue, Flow, rayraft.Schedule, lambda c, _: rayraft.Flows(c)],
)
def test_a_primitive_refuses_a_handle_with_a_key(coord: Any, build: Any) -> None:
    with pytest.raises(BadCall, match="Pass a handle without that option"):
        build(coord.options(idempotency_key="key"), "name")


def test_a_transaction_refuses_a_handle_with_a_key(kv: Any) -> None:
    with pytest.raises(BadCall, match="Pass a handle without that option"):
        bump(kv.options(idempotency_key="key"))
    assert kv.get("n") is None
