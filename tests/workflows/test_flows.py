"""Runs of functions: what is done stays done, whoever goes on."""

import asyncio
import contextvars
import importlib
import json
import sys
import threading
import time
import urllib.error
from concurrent.futures import CancelledError, ThreadPoolExecutor
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from rayraft.coordination.mailbox import RELEASE_WORKER_SLOT
from rayraft.errors import BadCall, FlowStopped
from rayraft.workflows.engine import runtime, suspension, worker
from rayraft.workflows.engine.runtime import workflow_runtime
from rayraft.workflows.flow import Flow
from rayraft.workflows.steps import step, this_step, wait
from rayraft.workflows.waits import receive, sleep
from tests.coordination.support import Processes, Solo, Thread
from tests.support import until
from tests.workflows.support import anew, crash, do, do_async, drain, kept, log, serve, sizes

__all__ = ["anew", "kept"]  # fixtures


def count(to: int) -> int:
    return sum([do(number) for number in range(to)])


def test_completed_run_returns_its_result_without_repeating_steps(processes: Processes) -> None:
    _, first = processes.new()
    assert Flow(first, "count", count, 4).result() == 6
    _, other = processes.new()
    assert Flow(other, "count", count, 4).result() == 6
    assert Flow(other, "count").result() == 6
    assert log == [0, 1, 2, 3]
    assert Flow(first, "count").status()["state"] == "done"


def test_replay_reads_a_history_that_spans_several_pages(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.machine.coordination.runs.PAGE", 10)
    _, coord = processes.new()
    crash(Flow(coord, "count", count, 9), before=7)
    assert Flow(coord, "count", count, 9).result() == 36
    assert log == [*range(9)]


def test_another_process_resumes_a_crashed_run_without_repeating_steps(processes: Processes) -> None:
    _, first = processes.new()
    crash(Flow(first, "count", count, 4), before=2)
    assert Flow(first, "count").status()["state"] == "left"
    assert Flow(processes.new()[1], "count", count, 4).result() == 6
    assert log == [0, 1, 2, 3]


def test_waiting_process_takes_over_the_run_of_a_dead_worker(group: Solo, processes: Processes) -> None:
    hangs, late, attempts = threading.Event(), threading.Event(), []

    @step
    def hang() -> str:
        attempts.append(this_step().attempt)
        if len(attempts) == 1:
            hangs.set()
            late.wait(30)
        return "done"

    def main() -> str:
        do(1)
        return hang() + do("!")

    name, first = processes.new()
    dead = Thread(lambda: Flow(first, "main", main).result())
    assert hangs.wait(30)
    _, second = processes.new()
    waits = Thread(lambda: Flow(second, "main", main).result())
    until(lambda: group.do(lambda: group.object._places["flow/runs"].asking))
    group.end_process(name)
    assert waits.result() == "done!"
    assert attempts == [1, 2]
    assert log == [1, "!"]
    late.set()
    assert dead.result() == "done!"


def test_late_step_result_of_a_worker_declared_dead_is_discarded(group: Solo, processes: Processes) -> None:
    stands, goes_on = threading.Event(), threading.Event()

    @step
    def stand_still() -> str:
        if not stands.is_set():
            stands.set()
            assert goes_on.wait(30)
            return "too late"
        return "in time"

    name, first = processes.new()
    late = Thread(lambda: Flow(first, "main", lambda: stand_still() + do("!")).result())
    assert stands.wait(30)
    group.end_process(name)
    assert Flow(processes.new()[1], "main", lambda: stand_still() + do("!")).result() == "in time!"
    goes_on.set()
    assert late.result() == "in time!"
    assert log == ["!"]


def test_step_that_finishes_while_the_lease_is_expired_is_not_repeated_after_renewal(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayraft.coordination.lease.RENEWAL_GRACE_SECONDS", 0.01)
    _, coord = processes.new()

    @step
    def work() -> str:
        lease = coord._access.mailbox.lease
        lease.expires_at = 0.0  # for all that it knows, somebody else may have the run
        threading.Timer(0.1, lambda: (lease.renew(None), lease.resume())).start()
        return do.function("work")  # type: ignore[no-any-return]

    assert Flow(coord, "main", lambda: log.do("") + work() + do("!")).result() == "work!"
    assert log == ["", "work", "!"], "it did not begin again"


def test_a_step_can_be_a_method(processes: Processes) -> None:
    class Shop:
        def __init__(self, name: str) -> None:
            self.name = name

        @step
        def sell(self, what: str) -> str:
            return f"{self.name} sells {what}"

        def open(self) -> list[str]:
            return [self.sell("tea"), self.sell.remote("cups").result()]

    _, coord = processes.new()
    assert Flow(coord, "shop", Shop("Ann").open).result() == ["Ann sells tea", "Ann sells cups"]


# --- side by side -----------------------------------------------------------------------------------------------------


def test_remote_steps_run_concurrently(processes: Processes) -> None:
    meeting = threading.Barrier(3)

    @step
    def meet(number: int) -> int:
        meeting.wait(30)
        return number

    _, coord = processes.new()
    run = Flow(coord, "meet", lambda: wait([meet.remote(number) for number in range(3)]))
    assert run.result() == [0, 1, 2]


def test_remote_step_accepts_the_future_of_another_step_as_an_argument(processes: Processes) -> None:
    _, coord = processes.new()

    def main() -> Any:
        return do.remote(do.remote("a")).result()

    crash(Flow(coord, "chain", lambda: main() + do("b")), before="b")
    assert Flow(coord, "chain", lambda: main() + do("b")).result() == "ab"
    assert log == ["a", "a", "b"]


def test_replay_matches_a_step_whose_arguments_have_new_memory_addresses(processes: Processes) -> None:
    class Plain:
        """Is shown with its address."""

    _, coord = processes.new()
    first, size = step(lambda _: "a"), step(lambda _, text: len(text))

    def main(plain: Plain) -> Any:
        return do(size(threading.Lock(), do.remote(first.remote(plain))))

    one, other = Plain(), Plain()
    crash(Flow(coord, "chain", main, one), before=1)
    assert Flow(coord, "chain", main, other).result() == 1
    assert log == ["a", 1]


def test_cancelling_a_run_cancels_its_remote_steps(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    async def launch(*_: Any) -> None:
        try:
            log.do("begun")
            await asyncio.Event().wait()
        finally:
            log.do("cancelled")

    monkeypatch.setattr("rayraft.workflows.engine.step_calls.launch_step", launch)
    _, coord = processes.new()
    works = Thread(Flow(coord, "main", lambda: wait([do.remote(1), do.remote(2)])).result)
    until(lambda: len(log) == 2)
    Flow(coord, "main").cancel()
    with pytest.raises(CancelledError):
        works.result()
    until(lambda: log.count("cancelled") == 2)


def test_remote_step_is_not_launched_after_its_run_is_terminated(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, coord = processes.new()
    call_soon = workflow_runtime.call_soon

    def terminate_and_begin(begin: Any) -> None:
        (run,) = workflow_runtime.runs
        Thread(Flow(coord, "main").terminate).result()
        until(lambda: run.is_lost)
        call_soon(begin)
        until(lambda: not run.recorder.operations)

    monkeypatch.setattr(
        workflow_runtime, "call_soon", lambda f: (terminate_and_begin if f.__name__ == "begin" else call_soon)(f)
    )
    with pytest.raises(CancelledError):
        Thread(Flow(coord, "main", lambda: do.remote(1).result()).result).result()
    assert not log


async def branch(name: str, pause: float) -> str:
    found = ""
    for number in range(3):
        await asyncio.sleep(pause)
        found += await do_async(f"{name}{number}")
    return found


def test_async_tasks_replay_correctly_when_their_interleaving_changes(processes: Processes) -> None:
    """After the crash the tasks go on at another pace."""
    _, coord = processes.new()

    async def main(*pauses: float) -> list[str]:
        found = await asyncio.gather(*(branch(name, pause) for name, pause in zip("abc", pauses, strict=True)))
        return [*found, await do_async("end")]

    for before, pace in (("b1", (0.01, 0, 0.02)), ("a2", (0, 0.02, 0.01)), ("end", (0.01, 0.02, 0))):
        crash(Flow(coord, "branches", main, *pace), before=before)
        until(lambda: Flow(coord, "branches").status()["state"] != "working")  # an entry may still be in flight
        recorded = [entry[0] for _, entry in coord.run("branches", 0)[-1]]
        log[:] = [each for each in log if f"do_async({each!r})" in recorded]  # the others were in flight
    assert Flow(coord, "branches", main, 0, 0, 0).result() == ["a0a1a2", "b0b1b2", "c0c1c2", "end"]
    assert sorted(log) == sorted([f"{name}{number}" for name in "abc" for number in range(3)] + ["end"])


def test_step_raises_only_in_a_thread_that_the_workflow_has_not_started(processes: Processes) -> None:
    _, coord = processes.new()

    async def main() -> list[Any]:
        return await asyncio.gather(*(asyncio.to_thread(do, number) for number in range(3)))

    assert Flow(coord, "threads", main).result() == [0, 1, 2]

    def pooled() -> list[Any]:
        with ThreadPoolExecutor() as pool:
            return [*pool.map(do, range(3))]

    assert Flow(coord, "pooled", pooled).result() == [0, 1, 2]

    def lost() -> list[Any]:
        return contextvars.Context().run(pooled)

    with pytest.raises(BadCall, match=r"do\.remote"):
        Flow(coord, "lost", lost).result()


def test_a_coroutine_can_wait_for_a_run(processes: Processes) -> None:
    _, coord = processes.new()

    async def main() -> Any:
        return await asyncio.gather(*(Flow(coord, f"count {to}", count, to).result.remote() for to in range(4)))

    assert asyncio.run(main()) == [0, 0, 1, 3]


def test_steps_that_may_have_been_running_at_a_crash_are_rerun_as_attempt_two(
    group: Solo, processes: Processes
) -> None:
    """Nobody knows which ones were under way when the worker died. What comes after a new result was not."""
    attempts: dict[int, int] = {}

    @step
    def charge(customer: int) -> int:
        attempts[customer] = this_step().attempt
        return do.function(customer)  # type: ignore[no-any-return]

    def main() -> int:
        wait([charge.remote(customer) for customer in range(20)])
        return charge(20)

    name, first = processes.new()
    until_dead = threading.Event()
    dead = Thread(lambda: Flow(first, "charge", lambda: until_dead.wait(30) and main()).result())
    until(lambda: Flow(first, "charge").status()["state"] == "working")
    group.end_process(name)
    assert Flow(processes.new()[1], "charge", main).result() == 20
    assert attempts == {**dict.fromkeys(range(20), 2), 20: 1}
    until_dead.set()
    assert dead.result() == 20


# --- errors -----------------------------------------------------------------------------------------------------------


def test_step_is_retried_and_its_final_error_is_replayed(processes: Processes) -> None:
    _, coord = processes.new()
    attempts = []

    @step(retries=2)
    def fail() -> None:
        attempts.append(this_step().attempt)
        raise ConnectionError("away")

    def main() -> str:
        try:
            fail()
        except ConnectionError as error:
            return do(f"without it: {error}")  # type: ignore[no-any-return]
        return ""

    crash(Flow(coord, "fail", main), before="without it: away")
    assert Flow(coord, "fail", main).result() == "without it: away"
    assert attempts == [1, 2, 3]


def test_failed_run_resumes_at_the_failed_step(processes: Processes) -> None:
    _, coord = processes.new()
    away = ["first", "second"]

    @step
    def publish() -> str:
        if away:
            raise ConnectionError(away.pop())
        return "published"

    def main() -> str:
        do("before")
        try:
            found = publish()
            do("after")
        finally:
            do("clean up")
        return found

    for reason in ("second", "first"):
        with pytest.raises(ConnectionError, match=reason):
            Flow(coord, "publish", main).result()
        [failure] = coord.failed("flow/")["flow/runs"]
        assert failure[0] == "publish"
        assert f"ConnectionError: {reason}" in failure[3]
    assert Flow(coord, "publish", main).result() == "published"
    assert log == ["before", "clean up", "after"]


def test_rerun_repeats_only_the_concurrent_steps_that_failed(processes: Processes) -> None:
    _, coord = processes.new()
    wrong = {3, 5, 6}

    @step
    def charge(customer: int) -> int:
        if customer in wrong:
            raise ValueError(customer)
        return do.function(customer)  # type: ignore[no-any-return]

    def main() -> list[int]:
        return wait([charge.remote(customer) for customer in range(8)])

    with pytest.raises(ValueError, match="3"):
        Flow(coord, "charge", main).result()
    assert sorted(log.take()) == [0, 1, 2, 4, 7]
    wrong.clear()
    assert Flow(coord, "charge", main).result() == [*range(8)]
    assert sorted(log) == [3, 5, 6]


class Refused(Exception):
    def __init__(self, code: int, *, connection: Any = None) -> None:
        super().__init__(f"refused with {code}")
        self.code, self.connection = code, connection


@pytest.mark.parametrize(
    "make",
    [
        lambda: Refused(404),
        lambda: Refused(404, connection=threading.Lock()),
        lambda: urllib.error.HTTPError("here", 404, "Not Found", {}, None),
        lambda: json.JSONDecodeError("no value", " " * (2 << 20), 3),
        lambda: FileNotFoundError(2, "No such file", "data.csv"),
    ],
)
def test_replayed_step_error_keeps_its_type_message_and_attributes(processes: Processes, make: Any) -> None:
    _, coord = processes.new()
    seen = []

    @step
    def fail() -> None:
        raise make()

    def main() -> None:
        try:
            fail()
        except Exception as error:
            seen.append((type(error), str(error), vars(error).get("code")))
        do("end")

    crash(Flow(coord, "main", main), before="end")
    Flow(coord, "main", main).result()
    assert seen == [(type(make()), str(make()), vars(make()).get("code"))] * 2


@step
def refuse() -> None:
    raise Refused(log.do(500))


def test_unretrieved_remote_step_error_fails_the_run(processes: Processes) -> None:
    _, coord = processes.new()
    with pytest.raises(Refused):
        Flow(coord, "main", lambda: until(refuse.remote().done)).result()


def test_reading_the_error_of_a_failed_run_does_not_repeat_its_step(processes: Processes, kept: None) -> None:
    _, coord = processes.new()
    run = Flow(coord, "main", lambda: refuse()).start()
    serve(coord)
    for asks in (run, run, Flow(coord, "main")):
        with pytest.raises(Refused) as raised:
            asks.result()
        assert "in refuse" in str(raised.value.__cause__)
        assert "waiting.py" not in str(raised.value.__cause__)
    assert run.status()["failed_at"] == "refuse()"
    assert log == [500]
    assert coord.look("flow/runs")["kept"], "a group that is started again has workers for a retry"


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, asyncio.CancelledError])
def test_base_exception_on_a_worker_fails_the_run_instead_of_requeueing_it(
    processes: Processes, kept: None, kind: type
) -> None:
    def main() -> None:
        raise kind

    _, coord = processes.new()
    run = Flow(coord, "main", main).start()
    serve(coord)
    with pytest.raises(FlowStopped, match=kind.__name__):
        run.result()
    assert run.status()["state"] == "failed"


def test_run_error_is_raised_in_every_waiting_caller(group: Solo, processes: Processes) -> None:
    _, first = processes.new()
    goes_on = threading.Event()

    def main() -> None:
        do(1)
        goes_on.wait(30)
        raise LookupError("nothing there")

    works = Thread(lambda: Flow(first, "main", main).result())
    until(lambda: Flow(first, "main").status()["steps"] if log else 0)
    waits = Thread(lambda: Flow(first, "main").result())
    until(lambda: group.do(lambda: group.object._places["flow/runs"].asking))
    goes_on.set()
    for each in (works, waits):
        with pytest.raises(LookupError, match="nothing there"):
            each.result()


@pytest.mark.parametrize("make", [threading.Lock, lambda: bytes(17 << 20), lambda: (number for number in ())])
def test_unpicklable_or_oversized_step_result_is_rejected(processes: Processes, make: Any) -> None:
    _, coord = processes.new()
    with pytest.raises(BadCall, match=r"the result of .* takes|returned a .* cannot be stored"):
        Flow(coord, "main", lambda: step(lambda: make())() and None).result()


# --- large results ----------------------------------------------------------------------------------------------------


def test_large_step_results_are_spilled_to_files_until_the_run_is_done(processes: Processes, tmp_path: Path) -> None:
    _, coord = processes.new()
    run = Flow(coord, "sizes", sizes, tmp_path)
    crash(run, before="end")
    assert len([*tmp_path.iterdir()]) == 2
    assert run.result() == [17 << 20, 1 << 20, 5]
    assert log == [17 << 20, 1 << 20, 5, "end"]
    assert not [*tmp_path.iterdir()]
    run.forget()
    crash(run, before="end")
    run.forget()
    assert not [*tmp_path.iterdir()]


@pytest.mark.long
@pytest.mark.parametrize("harm", [Path.unlink, lambda path: path.write_bytes(b"other")])
def test_missing_or_corrupt_spill_file_stops_the_run_until_retried(
    processes: Processes, tmp_path: Path, harm: Any
) -> None:
    _, coord = processes.new()
    crash(Flow(coord, "sizes", sizes, tmp_path), before="end")
    harm(path := min(tmp_path.iterdir(), key=lambda path: path.stat().st_size))
    log.clear()
    for _ in range(2):
        with pytest.raises(FlowStopped, match=rf"large\(1048576\) .*{path.name}.*run\.retry"):
            Flow(coord, "sizes", sizes, tmp_path).result()
    assert Flow(coord, "sizes").retry()
    assert Flow(coord, "sizes").result() == [17 << 20, 1 << 20, 5]
    assert log == [1 << 20, "end"]


# --- edited code ------------------------------------------------------------------------------------------------------


def old() -> str:
    return do("a") + do("b") + do("c") + do("d")  # type: ignore[no-any-return]


def new() -> str:
    return do("a") + do("x") + do("c") + do("d")  # type: ignore[no-any-return]


def test_code_that_does_not_match_the_history_stops_the_run(processes: Processes) -> None:
    _, coord = processes.new()
    for name in ("back", "on", "old"):
        crash(Flow(coord, name, old), before="d")
        for _ in range(2):
            with pytest.raises(FlowStopped, match=r"step 2 .* was do\('b'\), but the workflow now calls do\('x'\)"):
                Flow(coord, name, new).result()
    log.clear()
    assert Flow(coord, "back", old).result() == "abcd"
    assert log.take() == ["d"]
    assert Flow(coord, "old").result() == "abcd"
    assert log.take() == ["d"]
    assert Flow(coord, "on").retry()
    assert Flow(coord, "on", new).result() == "axcd"
    assert log.take() == ["x", "c", "d"]


def test_run_can_be_rewound_to_a_step_or_deleted_and_restarted(processes: Processes) -> None:
    _, coord = processes.new()
    run = Flow(coord, "run", old)
    crash(run, before="d")
    assert not run.retry(step=2), "it has not failed"
    assert run.status()["steps"] == 3, "a refusal changes nothing"
    log.clear()
    assert run.terminate()
    with pytest.raises(BadCall, match="has no step 9"):
        run.retry(step=9)
    assert run.retry(step=2)
    crash(run, before="d")
    assert log.take() == ["b", "c"]
    assert run.forget()
    assert run.result() == "abcd"
    assert log == ["a", "b", "c", "d"]
    with pytest.raises(BadCall, match="cannot rewind"):
        run.retry(step=2)


# --- to wait ----------------------------------------------------------------------------------------------------------


def rise() -> str:
    do("lie down")
    sleep(days=3)
    return do("get up")  # type: ignore[no-any-return]


def test_sleeping_run_is_suspended_and_resumes_when_due(group: Solo, processes: Processes, kept: None) -> None:
    group.stop_clock()
    _, coord = processes.new()
    run = Flow(coord, "sleep", rise).start()
    serve(coord)
    assert run.status()["state"] == "resting"
    assert run.status()["until"] == pytest.approx(time.time() + 3 * 86400, abs=600)
    with pytest.raises(TimeoutError, match="state: resting"):
        run.result(timeout=0.01)
    with pytest.MonkeyPatch.context() as patch:
        clock = time.time
        patch.setattr("time.time", lambda: clock() + 4 * 86400)
        group.pass_time(4 * 86400)
        serve(coord)
    assert run.result() == "get up"
    assert log == ["lie down", "get up"]


def test_sleep_ends_on_time_after_coordinator_downtime(processes: Processes, kept: None) -> None:
    """The time of the log has stood still meanwhile. Who asks says what time it is."""
    _, coord = processes.new()
    run = Flow(coord, "sleep", rise).start()
    serve(coord)
    with pytest.MonkeyPatch.context() as patch:
        clock = time.time
        patch.setattr("time.time", lambda: clock() + 4 * 86400)
        serve(coord)
    assert run.result() == "get up"


@pytest.mark.parametrize("suspend_after", [0.0, 30.0])
def test_run_waits_for_messages_and_receives_them_in_order(
    processes: Processes, kept: None, suspend_after: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(suspension, "SUSPEND_AFTER_SECONDS", suspend_after)
    _, coord = processes.new()

    def main() -> str:
        return f"{do('ask')}: {receive()} {receive()}"

    run = Flow(coord, "wait", main)
    with pytest.raises(BadCall, match="cannot deliver the message"):
        run.send("too early")
    run.start()
    serving = Thread(lambda: serve(coord))
    until(lambda: run.status()["steps"] == 1)
    if not suspend_after:
        serving.result()
        assert run.status()["state"] == "resting"
    run.send("yes")
    run.send({"by": "ann"})
    serving.result()
    while run.status()["state"] != "done":  # with no delay, it may be suspended again before it has its message
        serve(coord)
    assert run.result() == "ask: yes {'by': 'ann'}"
    assert log == ["ask"]


def test_waiting_run_is_suspended_only_after_its_remote_steps_finish(
    processes: Processes, kept: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(suspension, "SUSPEND_AFTER_SECONDS", 0.001)
    _, coord = processes.new()

    @step
    def ask() -> None:
        until(lambda: "slot" in log)

    async def main() -> Any:
        await asyncio.gather(branch("a", 0), branch("b", 0))
        do.remote(ask.remote())
        return await receive.remote(), step(lambda: this_step().attempt)()

    run = Flow(coord, "main", main).start()
    Thread(lambda: (RELEASE_WORKER_SLOT.set(lambda: log.do("slot")), serve(coord))).result()
    assert (run.status()["state"], run.status()["steps"]) == ("resting", 8)
    run.send("yes")
    drain(coord)  # the run may be suspended again before it has read the message
    assert run.result() == ("yes", 1)


def test_step_after_a_suspended_sleep_has_attempt_number_one(group: Solo, processes: Processes, kept: None) -> None:
    _, coord = processes.new()

    def main() -> int:
        sleep(datetime.now() + timedelta(days=1))  # another moment each time: the first one counts
        return step(lambda: this_step().attempt)()

    run = Flow(coord, "main", main).start(datetime.now())
    serve(coord)
    with pytest.MonkeyPatch.context() as patch:
        clock = time.time
        patch.setattr("time.time", lambda: clock() + 2 * 86400)
        serve(coord)
    assert run.result() == 1


def test_a_run_that_waits_for_a_message_can_be_cancelled(group: Solo, processes: Processes) -> None:
    _, coord = processes.new()
    works = Thread(Flow(coord, "main", lambda: receive()).result)
    until(lambda: group.do(lambda: getattr(group.object._places.get("flow/runs"), "listeners", None)))
    Flow(coord, "main").cancel()
    with pytest.raises(CancelledError):
        works.result()


def test_run_keeps_executing_after_a_caller_times_out_waiting_for_its_result(processes: Processes) -> None:
    _, coord = processes.new()
    assert Flow(coord, "count", count, 3).result(timeout=30) == 3
    run = Flow(coord, "main", lambda: receive())
    with pytest.raises(TimeoutError, match="state: working"):
        run.result(timeout=0.01)
    run.send("late")
    until(lambda: run.status()["state"] == "done")
    assert run.result(timeout=0) == "late"


def test_receive_timeout_is_replayed_even_if_the_message_arrives_later(processes: Processes) -> None:
    _, coord = processes.new()

    def main() -> str:
        try:
            return str(receive(timeout=0.02))
        except TimeoutError:
            return do("no answer")  # type: ignore[no-any-return]

    crash(Flow(coord, "wait", main), before="no answer")
    Flow(coord, "wait").send("late")
    assert Flow(coord, "wait", main).result() == "no answer"


# --- others -----------------------------------------------------------------------------------------------------------


def test_worker_executes_a_started_run_from_its_stored_function(processes: Processes, kept: None) -> None:
    _, coord = processes.new()
    run = Flow(coord, "count", count, 4).start()
    assert run.status()["state"] == "waiting"
    _, other = processes.new()
    serve(other)
    assert run.result() == 6
    assert worker.take_run_from_shared_pool(other, 0.0) is None


def test_local_modules_are_shipped_to_the_worker_with_the_run(processes: Processes, kept: None, tmp_path: Path) -> None:
    (tmp_path / "beside_a_run.py").write_text("def double(number): return 2 * number")
    _, coord = processes.new()
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(tmp_path)
        beside = importlib.import_module("beside_a_run")
        run = Flow(coord, "main", lambda: beside.double(2)).start()
    del sys.modules["beside_a_run"]
    serve(coord)
    assert run.result() == 4


def test_run_status_shows_a_long_running_step(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime, "LONG_STEP_SECONDS", 0.01)
    _, coord = processes.new()
    goes_on = threading.Event()

    @step
    def train(epochs: int) -> None:
        goes_on.wait(30)

    works = Thread(Flow(coord, "main", lambda: train(3)).result)
    until(lambda: Flow(coord, "main").status().get("doing") == ["train(3)"])
    goes_on.set()
    works.result()


def test_a_run_can_be_cancelled(processes: Processes) -> None:
    _, coord = processes.new()
    begun, goes_on = threading.Event(), threading.Event()

    def main() -> str:
        do("a")
        begun.set()
        goes_on.wait(30)
        return do("b")  # type: ignore[no-any-return]

    works = Thread(Flow(coord, "main", main).result)
    assert begun.wait(30)
    assert Flow(coord, "main").cancel()
    until(lambda: all(run.cancellation.reason for run in workflow_runtime.runs))
    goes_on.set()
    with pytest.raises(CancelledError):
        works.result()
    with pytest.raises(CancelledError):
        Flow(coord, "main", main).result()
    assert Flow(coord, "main").retry()
    assert Flow(coord, "main", main).result() == "b"
    assert log == ["a", "b"]


def test_outside_of_a_run_a_step_is_an_ordinary_function() -> None:
    assert do(1) == 1
    assert asyncio.run(do_async(2)) == 2
    assert do.remote(3).result() == 3
    assert step(lambda: this_step().attempt)() == 1
    sleep(0.001)
    with pytest.raises(BadCall, match="this_step"):
        this_step()


def test_workflow_api_misuse_raises_with_a_suggested_fix(processes: Processes) -> None:
    _, coord = processes.new()

    def generate() -> Any:
        yield 1

    with pytest.raises(BadCall, match="returns its result"):
        Flow(coord, "x", generate)
    with pytest.raises(BadCall, match="return a list"):
        step(generate)
    with pytest.raises(BadCall, match="retries="):
        step(max_retries=3)
    with pytest.raises(BadCall, match=r"step\.remote"):
        wait([1])  # type: ignore[list-item]
    with pytest.raises(BadCall, match="does not exist: create it"):
        Flow(coord, "unknown").result()
