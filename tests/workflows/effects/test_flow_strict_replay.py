"""A replay matches its history or stops, whichever thread makes a call and whenever the run has crashed."""

# ruff: noqa: F811
import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import uuid4

import pytest

import rayraft
from rayraft import Barrier, Flow, FlowStopped, Queue
from rayraft.errors import BadCall
from rayraft.testing import Sandbox
from rayraft.workflows.effects import command_keys
from rayraft.workflows.engine import history
from rayraft.workflows.engine.rules import HistoryRules
from tests.coordination.support import WAIT_TIMEOUT, Thread
from tests.support import until
from tests.workflows.effects.test_flow_command_keys import (  # noqa: F401
    call,
    interrupted,
    sharded,
    stores,
)
from tests.workflows.effects.test_flow_object_calls import coord, crashed_after, kv, sandbox  # noqa: F401
from tests.workflows.support import anew, do, log  # noqa: F401

USERS = "ann", "bob", "eve"

# --- commands with other arguments ------------------------------------------------------------------------------------


@rayraft.transaction
def place(kv: Any, order: str) -> None:
    kv[order] = "placed"


def place_order(kv: Any, how: str) -> str:
    order = "{orders}" + uuid4().hex
    if how == "batch":
        with kv.batch() as batch:
            batch.put(order, "placed")
    elif how == "transaction":
        place(kv, order)
    elif how == "remote":
        kv.put.remote(order, "placed").result()
    else:
        kv.put(order, "placed")
    return order


@pytest.mark.parametrize("how", ["blocking", "remote", "batch", "transaction"])
@pytest.mark.parametrize("is_recorded", [True, False])
def test_a_command_with_new_arguments_stops_the_run(coord: Any, kv: Any, how: str, is_recorded: bool) -> None:
    if is_recorded:
        run = crashed_after(coord, place_order, kv, how)
    else:
        run = interrupted(Flow(coord, "run", place_order, kv, how))
    with pytest.raises(FlowStopped, match=r"run\.retry\(\)"):
        run.result()
    assert len([*rayraft.iterate(kv)]) == 1
    assert run.retry()
    assert kv.get(run.result()) == "placed"


def test_an_unrecorded_sharded_command_with_new_arguments_stops_the_run(coord: Any, sharded: Any) -> None:
    with pytest.raises(FlowStopped, match="different arguments"):
        interrupted(Flow(coord, "run", place_order, sharded, "blocking")).result()


def test_a_history_from_an_earlier_version_keeps_its_rule(coord: Any, kv: Any, monkeypatch: Any, caplog: Any) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(history, "FLAG_STRICT", 0)
        patch.setattr(command_keys, "FLAG_STRICT", 0)
        run = crashed_after(coord, place_order, kv, "blocking")
    run.result()
    assert len([*rayraft.iterate(kv)]) == 1
    assert "with different arguments" in caplog.text


def fail_in_batch(kv: Any) -> str:
    kv.put("name", "text")
    with kv.batch() as batch:
        result = batch.increment("name")
    try:
        return result.result()
    except TypeError:
        return "caught"


def test_a_batch_raises_its_error_only_in_a_history_of_this_version(coord: Any, kv: Any, monkeypatch: Any) -> None:
    with pytest.raises(TypeError):
        Flow(coord, "new", fail_in_batch, kv).result()
    monkeypatch.setattr(
        history, "HistoryRules", lambda generation, is_strict: HistoryRules(generation, is_strict=False)
    )
    assert Flow(coord, "old", fail_in_batch, kv).result() == "caught"


# --- threads ----------------------------------------------------------------------------------------------------------


def pay(kv: Any, user: str) -> None:
    kv.increment(user, kv.get("wage", 100))


def in_pool(kv: Any) -> None:
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda user: pay(kv, user), USERS))


def as_jobs(kv: Any) -> None:
    with ThreadPoolExecutor(2) as pool:
        for user in USERS:
            pool.submit(kv.increment, user, 100)


def in_threads(kv: Any) -> list[threading.Thread]:
    threads = [threading.Thread(target=lambda user=user: pay(kv, user)) for user in USERS]
    for thread in threads:
        thread.start()
    return threads


def in_joined_threads(kv: Any) -> None:
    for thread in in_threads(kv):
        thread.join()


async def with_to_thread(kv: Any) -> None:
    await asyncio.gather(*(asyncio.to_thread(pay, kv, user) for user in USERS))


async def in_executor(kv: Any) -> None:
    with ThreadPoolExecutor(2) as pool:
        await asyncio.gather(*(asyncio.get_running_loop().run_in_executor(pool, pay, kv, user) for user in USERS))


def payday(body: Any, kv: Any) -> None:
    log.append("execution")
    call(body, kv)
    rayraft.sleep(days=1)


@pytest.mark.parametrize("body", [in_pool, as_jobs, in_joined_threads, with_to_thread, in_executor])
def test_a_replay_does_not_repeat_the_commands_of_threads(sandbox: Sandbox, coord: Any, kv: Any, body: Any) -> None:
    run = Flow(coord, "run", payday, body, kv).start()
    sandbox.advance(days=2)
    run.result(WAIT_TIMEOUT)
    assert log.count("execution") > 1
    assert [kv.get(user) for user in USERS] == [100] * 3


def test_a_run_waits_for_its_threads(coord: Any, kv: Any) -> None:
    Flow(coord, "run", lambda kv: len(in_threads(kv)), kv).result()
    assert [kv.get(user) for user in USERS] == [100] * 3


def test_a_daemon_thread_outlives_its_run(coord: Any, kv: Any) -> None:
    is_done = threading.Event()
    daemon = threading.Thread(target=lambda: is_done.wait(WAIT_TIMEOUT) and kv.put("late", 1), daemon=True)
    Flow(coord, "run", lambda: daemon.start()).result()
    is_done.set()
    daemon.join(WAIT_TIMEOUT)
    assert kv.get("late") == 1


def test_a_shared_pool_does_not_stay_in_the_run(coord: Any, kv: Any) -> None:
    with ThreadPoolExecutor(1) as pool:
        assert Flow(coord, "run", lambda: pool.submit(kv.increment, "n").result()).result() == 1
        assert pool.submit(kv.increment, "n").result() == 2


# --- requests that had to wait ----------------------------------------------------------------------------------------


def test_a_crash_does_not_repeat_a_put_that_had_to_wait(coord: Any) -> None:
    jobs = Queue(coord, "jobs", 1)
    jobs.put("first")

    def make_room() -> Any:
        until(lambda: coord.look(jobs._place)["waiting"], "a waiting producer")
        return jobs.get()

    consumer = Thread(make_room)
    run = interrupted(Flow(coord, "run", lambda jobs: jobs.put("second"), jobs))
    assert (consumer.result(), jobs.get(timeout=WAIT_TIMEOUT)) == ("first", "second")
    assert (run.result(), jobs.qsize()) == (True, 0)


def test_a_crash_does_not_repeat_an_arrival_at_a_barrier(coord: Any) -> None:
    barrier = Barrier(coord, "epoch", 2)

    def arrive_last() -> int:
        until(barrier.n_waiting, "the first party")
        return barrier.wait()

    other = Thread(arrive_last)
    run = interrupted(Flow(coord, "run", lambda barrier: barrier.wait(WAIT_TIMEOUT), barrier))
    assert (other.result(), run.result()) == (1, 0)


# --- a run's arguments ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("submit", ["start", "result"])
def test_a_finished_run_refuses_other_arguments(coord: Any, submit: str) -> None:
    assert Flow(coord, "run", lambda amount: do(amount), 10).result() == 10
    with pytest.raises(BadCall, match="different arguments"):
        getattr(Flow(coord, "run", lambda amount: do(amount), 99), submit)()


def test_a_run_that_changes_its_arguments_can_be_asked_twice(coord: Any) -> None:
    run = Flow(coord, "run", lambda items: items.pop(), [1, 2])
    assert (run.result(), run.result()) == (2, 2)
