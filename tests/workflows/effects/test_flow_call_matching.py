"""How a replay matches calls to handles and primitives that differ from the recorded ones."""

import asyncio
from concurrent.futures import CancelledError
from typing import Any
from uuid import uuid4

import pytest

import rayraft
from rayraft import Flow, Latch, Queue
from rayraft.machine.coordination.holdings import are_sequential
from rayraft.machine.coordination.runs import QUERY
from rayraft.workflows import outcomes
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE
from rayraft.workflows.engine.history import WAIT_PREFIX
from rayraft.workflows.engine.recording import Recorder
from tests.workflows.effects.test_flow_object_calls import coord, crashed_after, kv, sandbox  # noqa: F401
from tests.workflows.support import Crash, anew, crash, do, log  # noqa: F401

# ruff: noqa: F811


def varying(first: Any, later: Any) -> Any:
    log.append("execution")
    return first if log.count("execution") == 1 else later


def change_method(kv: Any, is_batched: bool) -> None:
    with kv.batch() as batch:
        getattr(batch if is_batched else kv, varying("put", "increment"))("n", 1)


@pytest.mark.parametrize("is_batched", [False, True])
def test_a_different_command_stops_the_replay(coord: Any, kv: Any, is_batched: bool) -> None:
    with pytest.raises(rayraft.FlowStopped, match="now calls"):
        crashed_after(coord, change_method, kv, is_batched).result()
    assert kv.get("n") == 1


def test_an_unrecorded_put_with_new_arguments_stops_the_run(coord: Any, monkeypatch: Any) -> None:
    def die(*_: Any) -> None:
        raise Crash

    run = Flow(coord, "run", lambda jobs: jobs.put(uuid4()), jobs := Queue(coord, "jobs"))
    with monkeypatch.context() as patch:
        patch.setattr(Recorder, "write", die)
        with pytest.raises(Crash):
            run.result()
    with pytest.raises(rayraft.FlowStopped, match="with different arguments"):
        run.result()
    assert jobs.qsize() == 1
    assert run.retry()
    assert (run.result(), jobs.qsize()) == (True, 2)


def unrecorded(function: Any, *args: Any) -> None:
    """Act as another process would."""
    before = CURRENT_WORKFLOW_SCOPE.set(None)
    function(*args)
    CURRENT_WORKFLOW_SCOPE.reset(before)


def poll(coord: Any, kv: Any, polls: int) -> Any:
    for _ in range(varying(2, polls)):
        kv.get("n")
        Latch(coord, "never", 1).wait(0)
    unrecorded(kv.increment, "n")
    return do(kv.get("n"))


async def poll_async(coord: Any, kv: Any, polls: int) -> Any:
    for _ in range(varying(2, polls)):
        await kv.get.remote("n")
    unrecorded(kv.increment, "n")
    return do(await kv.get.remote("n"))


@pytest.mark.parametrize("body", [poll, poll_async])
@pytest.mark.parametrize("polls", [0, 1, 2, 5])
def test_the_number_of_polls_may_differ_on_replay(coord: Any, kv: Any, body: Any, polls: int, caplog: Any) -> None:
    assert (crashed_after(coord, body, coord, kv, polls).result(), log.count(1)) == (1, 1)
    assert ("skipped" in caplog.text) == (polls < 2)


def test_a_changed_query_gets_its_own_result(coord: Any, kv: Any) -> None:
    kv.put_many({"a": 1, "b": 2})
    assert crashed_after(coord, lambda kv: kv.get(varying("a", "b")), kv).result() == 2


def test_edited_code_gets_the_recorded_query_result(coord: Any, kv: Any) -> None:
    run = crashed_after(coord, lambda kv: varying(lambda: kv.get("a"), lambda: [kv.get("b"), kv.get("a")])(), kv)
    kv.put_many({"a": 1, "b": 2})
    assert run.result() == [2, None]


def poll_until_cancelled(coord: Any, kv: Any, polls: int) -> None:
    try:
        do("begin")
        for _ in range(varying(10_000, polls)):
            kv.get("n")
            unrecorded(coord.cancel_run, "run", True)
        do("too far")
    except asyncio.CancelledError:
        do("cleanup")
        raise


@pytest.mark.parametrize("polls", [0, 10_000])
def test_a_replay_repeats_a_cancellation_during_a_poll(coord: Any, kv: Any, polls: int) -> None:
    crash(run := Flow(coord, "run", poll_until_cancelled, coord, kv, polls), "cleanup")
    with pytest.raises(CancelledError):
        run.result()
    assert log == ["begin", "execution", "execution", "cleanup"]


def measure(kv: Any) -> Any:
    return do(len(kv.get("large")))


async def measure_async(kv: Any) -> Any:
    return do(len(await kv.get.remote("large")))


@pytest.mark.parametrize("body", [measure, measure_async])
def test_a_query_above_the_size_limit_is_read_again(coord: Any, kv: Any, body: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(outcomes, "DEFAULT_MAX_PAYLOAD_BYTES", 100_000)
    kv.put("large", bytes(200_000))
    crash(run := crashed_after(coord, body, kv), "end")
    assert (run.result(), log) == (200_000, [200_000, "end"])


@pytest.mark.parametrize("body", [measure, measure_async])
def test_a_query_above_the_size_limit_stops_the_run_if_its_result_has_changed(
    coord: Any, kv: Any, body: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr(outcomes, "DEFAULT_MAX_PAYLOAD_BYTES", 100_000)
    kv.put("large", bytes(200_000))
    run = crashed_after(coord, body, kv)
    kv.put("large", b"x" * 200_000)
    for _ in range(2):
        with pytest.raises(rayraft.FlowStopped, match="has read a different one"):
            Flow(coord, "run").result()
    assert run.retry()
    assert (run.result(), log) == (200_000, [200_000, 200_000, "end"])


def test_a_new_query_before_a_mismatch_keeps_the_old_code(coord: Any, kv: Any) -> None:
    def body(kv: Any) -> Any:
        return do("old"), do("end")

    crash(Flow(coord, "run", body, kv), "end")

    def body(kv: Any) -> Any:  # type: ignore[no-redef]
        return kv.get("n"), do("new")

    with pytest.raises(rayraft.FlowStopped, match="now calls"):
        Flow(coord, "run", body, kv).result()
    assert Flow(coord, "run").result() == ("old", "end")


def read_under_lock(coord: Any, kv: Any) -> None:
    with rayraft.Lock(coord, "lock"):
        kv.get("n")


def test_a_query_belongs_to_the_critical_section_of_its_branch(coord: Any, kv: Any) -> None:
    crashed_after(coord, read_under_lock, coord, kv)
    # The record of a wait is optional, and races with the grant.
    acquire, query, _release = (key for key, _ in coord.run("run", 0)[4] if not key.startswith(WAIT_PREFIX))
    assert query.startswith(QUERY)
    assert are_sequential(acquire, query)
