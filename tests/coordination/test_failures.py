"""Jobs and parts that fail: others go first, and people see what has failed, try it again or drop it."""

import pickle
import queue
from typing import Any

import pytest

import rayraft
from rayraft.coordination.tasks import TaskSource
from rayraft.errors import BadCall
from rayraft.machine.coordination import retries
from rayraft.machine.coordination.ledgers import PATIENCE as ENOUGH
from rayraft.machine.coordination.queues import QueueState
from rayraft.machine.coordination.retries import AT_ONCE, LONGEST_REST, MANY
from tests.coordination.support import WAIT_TIMEOUT, Processes, Solo, Thread
from tests.support import until


def name_of(task: Any) -> Any:
    return task.key if isinstance(task, rayraft.Part) else task.value


@pytest.fixture(autouse=True)
def _only_the_test_ends_backoffs(group: Solo) -> None:
    group.stop_clock()


def work_off(group: Solo, tasks: TaskSource[Any], bad: set[Any], rests: float = 0.0, stop: int = 1000) -> list[Any]:
    """Catch the errors of bad tasks and go on. Return what was begun, in order."""
    begun: list[Any] = []
    while len(begun) < stop:
        if isinstance(tasks, rayraft.Queue):
            try:
                task = tasks.take(block=False)
            except queue.Empty:
                return begun
        else:
            try:
                task = tasks.take()  # type: ignore[attr-defined]
            except rayraft.PartsFailed:
                return begun
            if task is None:
                return begun
        begun.append(name_of(task))
        try:
            with task:
                if name_of(task) in bad:
                    raise OSError(f"{name_of(task)} is cut short")
        except OSError:
            if rests and task.attempt < ENOUGH:
                tasks.failed()  # waits until the failure is stored, which is when its rest begins
                group.pass_time(rests)
    return begun


def test_repeatedly_failing_job_backs_off_so_that_other_jobs_run(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    jobs = rayraft.Queue(ann, "jobs")
    jobs.put_many(["bad", "a", "b"])
    assert work_off(group, jobs, {"bad"}) == ["bad", "bad", "bad", "a", "b"]
    assert (jobs.qsize(), jobs.taken()) == (0, 0)
    jobs.put("c")
    group.pass_time(retries.FIRST_REST + 0.01)  # log time and timers are rounded to milliseconds
    until(lambda: jobs.qsize() == 2)
    first, second = jobs.take(), jobs.take()
    assert [first.value, second.attempt] == ["c", 4]


def test_job_retry_backoff_grows_up_to_the_maximum(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    jobs = rayraft.Queue(ann, "jobs")
    jobs.put("bad")
    work_off(group, jobs, {"bad"})
    rests = []
    for _ in range(15):
        [failure] = jobs.failed()
        assert failure.backoff is not None
        rests.append(round(failure.backoff, 1))
        group.pass_time(failure.backoff + 1)
        until(jobs.qsize)
        work_off(group, jobs, {"bad"}, stop=1)
    assert rests == sorted(rests)
    assert rests[-1] == pytest.approx(LONGEST_REST, rel=0.1)
    assert failure.failures == AT_ONCE + 15


@pytest.mark.parametrize("kind", [rayraft.Queue, rayraft.Progress])
def test_task_is_dead_lettered_after_max_attempts_until_retried_or_cancelled(
    group: Solo, processes: Processes, kind: Any
) -> None:
    name, ann = processes.new()
    tasks = kind(ann, "work", attempts=2)
    tasks.put_many(["bad", "a"]) if kind is rayraft.Queue else tasks.plan(["bad", "a"])
    begun = work_off(group, tasks, {"bad"})
    assert sorted(begun) == ["a", "bad", "bad"]
    [failure] = tasks.failed()
    assert (failure.value, failure.failures, failure.worker, failure.backoff) == ("bad", 2, name, None)
    assert failure.error.rstrip().endswith("OSError: bad is cut short")
    assert tasks.retry(failure.id) == 1
    assert tasks.failed() == []
    assert work_off(group, tasks, {"bad"}) == ["bad", "bad"]
    assert tasks.retry() == 1
    assert work_off(group, tasks, {"bad"}) == ["bad", "bad"]
    assert tasks.cancel(failure.id) == 1
    assert tasks.cancel(failure.id) == 0
    assert tasks.failed() == []
    assert work_off(group, tasks, {"bad"}) == []


@pytest.mark.parametrize("kind", [rayraft.Queue, rayraft.Progress])
def test_worker_death_and_ttl_expiry_count_as_task_failures(group: Solo, processes: Processes, kind: Any) -> None:
    (name, ann), (_, bob) = processes.new(), processes.new()
    mine, others = (kind(handle, "work", ttl=60, attempts=1) for handle in (ann, bob))
    mine.put_many(["a", "b"]) if kind is rayraft.Queue else mine.plan(["a", "b"])
    kept = [mine.take(), others.take()]
    group.end_process(name)
    group.pass_time(61)
    until(lambda: len(others.failed()) == 2)
    errors = {failure.value: failure.error for failure in others.failed()}
    assert errors == {"a": "its worker's process has ended", "b": "it was not done within its time to live"}
    assert kept[1].lost.wait(WAIT_TIMEOUT)


def test_requeued_task_does_not_starve_other_tasks(processes: Processes) -> None:
    _, ann = processes.new()
    jobs, parts = rayraft.Queue(ann, "jobs"), rayraft.Progress(ann, "parts", items="abc")
    for value in "abc":
        jobs.put(value, id=value)
    for take, name in ((jobs.take, "id"), (parts.take, "key")):
        seen = ""
        for _ in range(5):
            with take() as work:
                seen += getattr(work, name)
                if seen[-1] == "a":
                    work.requeue()
        assert seen == "abcaa"


@pytest.mark.parametrize("kind", [rayraft.Queue, rayraft.Progress])
@pytest.mark.parametrize("method", ["requeue", "give_back"])
def test_requeue_and_its_name_in_stored_code_move_a_task_to_the_back_of_the_queue(
    processes: Processes, kind: Any, method: str
) -> None:
    tasks = kind(processes.new()[1], "work", attempts=1)
    tasks.put_many("ab") if kind is rayraft.Queue else tasks.plan("ab")
    task = tasks.take()
    assert "give_back" not in dir(task)
    getattr(task, method)()
    assert tasks.failed() == []
    taken = [tasks.take(), tasks.take()]
    assert [*map(name_of, taken)] == ["b", "a"]


@pytest.mark.parametrize("seconds", [0.0, 1.5, None])
def test_failure_tuple_exposes_backoff_as_an_alias_without_adding_a_field(seconds: float | None) -> None:
    failure = pickle.loads(pickle.dumps(rayraft.Failure(1, "a", 3, "error", "worker", 0.0, seconds)))
    assert failure.backoff == seconds
    assert failure._fields == ("id", "value", "failures", "error", "worker", "at", "backoff")


def test_keyboard_interrupt_and_requeue_do_not_count_as_job_failures(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    jobs = rayraft.Queue(ann, "jobs", attempts=1)
    jobs.put("a")
    with pytest.raises(KeyboardInterrupt), jobs.take():
        raise KeyboardInterrupt
    jobs.take().requeue()
    job = jobs.take()
    assert job.attempt == 3
    with pytest.raises(ZeroDivisionError), job:
        1 / 0  # noqa: B018
    assert len(jobs.failed()) == 1


def test_progress_loop_raises_if_one_item_always_fails(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    work = rayraft.Progress(ann, "align", items=["bad", "a", "b"])
    begun = Thread(lambda: work_off(group, work, {"bad"}, rests=60)).result()
    assert sorted(begun) == ["a", "b", *["bad"] * ENOUGH]
    assert begun[:3] == ["bad", "a", "b"]
    assert work.counts() == {"todo": 1, "doing": 0, "done": 2}
    for finish in work.take, lambda: [*work]:
        with pytest.raises(rayraft.PartsFailed, match=r"(?s)1 of its parts failed.*bad is cut short"):
            finish()
    assert [*rayraft.Progress(ann, "align", items=["a", "b"])] == []
    [failure] = work.failed()
    group.pass_time(failure.backoff)  # type: ignore[arg-type]
    until(lambda: work.failed() == [])
    assert work_off(group, rayraft.Progress(ann, "align", items=["bad", "a", "b"]), set()) == ["bad"]
    assert work.counts() == {"todo": 0, "doing": 0, "done": 3}


def test_progress_loop_logs_the_items_it_did_not_complete(
    group: Solo, processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    _, ann = processes.new()
    work = rayraft.Progress(ann, "align", items=["bad", "a"], attempts=1)
    for part in work:
        try:
            with part:
                assert part.key != "bad"
        except AssertionError:
            pass
    assert "'align' ended without completing 'bad'" in caplog.text
    assert "retry()" in caplog.text
    assert work.counts() == {"todo": 0, "doing": 0, "done": 1, "failed": 1}


def test_progress_tracker_does_not_count_failed_items_outside_its_own_item_list(processes: Processes) -> None:
    _, ann = processes.new()
    north = rayraft.Progress(ann, "align", items=["bad"], attempts=1)
    with pytest.raises(OSError, match="cut short"), north.take():  # type: ignore[union-attr]
        raise OSError("it is cut short")
    assert north.counts() == {"todo": 0, "doing": 0, "done": 0, "failed": 1}
    assert rayraft.Progress(ann, "align", items=["a"]).counts() == {"todo": 1, "doing": 0, "done": 0}


def test_queue_deduplicates_jobs_by_id(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    jobs = rayraft.Queue(ann, "jobs", maxsize=2)
    assert jobs.put("order 17", id="17")
    assert not jobs.put("order 17", id="17")
    assert jobs.put_many(["order 17", "order 18"], ids=["17", "18"]) == 1
    with jobs.take() as job:
        assert (job.value, job.id) == ("order 17", "17")
    assert not jobs.put("order 17", id="17")
    assert jobs.get() == "order 18"
    assert not jobs.put("order 18", id="18")
    assert jobs.qsize() == 0
    assert jobs.put("order 19", id="19")
    assert jobs.cancel("19", "20") == 1
    assert jobs.put("order 19, corrected", id="19")
    jobs.put("without")
    late = Thread(lambda: [jobs.put(each, id=each) for each in ("20", "20")])
    other = Thread(lambda: jobs.put("20", id="20"))
    assert jobs.get() == "order 19, corrected"
    assert jobs.get() == "without"
    assert sorted([*late.result(), other.result()]) == [False, False, True]
    assert jobs.get() == "20"


def test_cancelling_a_job_notifies_its_worker(group: Solo, processes: Processes) -> None:
    (_, ann), (_, bob) = processes.new(), processes.new()
    jobs = rayraft.Queue(ann, "jobs")
    jobs.put("a", id="a")
    job = jobs.take()
    assert rayraft.Queue(bob, "jobs").cancel(job.id) == 1
    assert job.lost.wait(WAIT_TIMEOUT)
    assert not job.done()
    assert (jobs.qsize(), jobs.taken()) == (0, 0)


def test_delayed_job_becomes_available_after_its_delay_or_on_retry(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    jobs = rayraft.Queue(ann, "jobs")
    jobs.put("remind", delay=3600, id="r")
    jobs.put("now")
    waiting = Thread(lambda: [jobs.get(), jobs.get()])
    group.pass_time(3500)
    until(lambda: jobs.qsize() == 0)
    assert waiting.is_alive()
    group.pass_time(101)
    assert waiting.result() == ["now", "remind"]
    jobs.put("soon", delay=3600, id="s")
    assert jobs.failed() == []
    assert jobs.retry("s") == 1
    assert jobs.get(timeout=WAIT_TIMEOUT) == "soon"


def test_invalid_job_id_delay_or_attempts_is_rejected(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    jobs = rayraft.Queue(ann, "jobs")
    for wrong in ({"id": ""}, {"id": 7}, {"delay": -1}, {"delay": "soon"}):
        with pytest.raises(BadCall):
            jobs.put("a", **wrong)  # type: ignore[arg-type]
    with pytest.raises(BadCall, match="2 jobs"):
        jobs.put_many(["a", "b"], ids=["a"])
    with pytest.raises(BadCall, match="attempts"):
        rayraft.Progress(ann, "work", attempts=0)


# --- lists ------------------------------------------------------------------------------------------------------------


def test_progress_tracker_hands_out_only_items_from_its_current_item_list(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    first = rayraft.Progress(ann, "align", items=["a", "broken", "c"])
    assert work_off(group, first, {"broken"}, stop=2) == ["a", "broken"]
    second = rayraft.Progress(ann, "align", items=["a", "c", "d"])
    assert second.counts() == {"todo": 2, "doing": 0, "done": 1}
    assert work_off(group, second, set()) == ["c", "d"]
    assert second.counts() == {"todo": 0, "doing": 0, "done": 3}
    assert work_off(group, rayraft.Progress(ann, "align"), set()) == []  # the new list has replaced the old one
    assert work_off(group, rayraft.Progress(ann, "align", items=[]), set()) == []
    assert first.counts() == {"todo": 1, "doing": 0, "done": 2}
    third = rayraft.Progress(ann, "align", items=["broken", "a"])
    assert work_off(group, third, set()) == ["broken"]


def test_progress_list_supersedes_a_list_with_which_it_shares_only_a_done_part(processes: Processes) -> None:
    _, ann = processes.new()
    first = rayraft.Progress(ann, "w", items=["shared"])
    first.plan()
    first.cancel("shared")  # a cancelled part counts as done
    rayraft.Progress(ann, "w", items=["shared", "removed"]).plan()
    rayraft.Progress(ann, "w", items=["shared"]).plan()
    assert rayraft.Progress(ann, "w").take() is None


def test_part_that_is_done_after_a_second_plan_belongs_to_that_list(processes: Processes) -> None:
    _, ann = processes.new()
    rayraft.Progress(ann, "w", items=["shared"]).plan()
    rayraft.Progress(ann, "w", items=["shared", "removed"]).plan()
    rayraft.Progress(ann, "w").cancel("shared")
    rayraft.Progress(ann, "w", items=["shared", "new"]).plan()
    assert rayraft.Progress(ann, "w").cancel("new")
    assert rayraft.Progress(ann, "w").take() is None


def test_overlapping_progress_lists_complete_a_shared_item_once(group: Solo, processes: Processes) -> None:
    (_, ann), (_, bob) = processes.new(), processes.new()
    north, south = rayraft.Progress(ann, "w", items=[1, 2, 3]), rayraft.Progress(bob, "w", items=[3, 4])
    north.plan()
    shared = south.take()
    assert shared is not None
    assert shared.key == 3
    rest = Thread(lambda: work_off(group, north, set()))
    until(lambda: north.counts() == {"todo": 0, "doing": 1, "done": 2})
    assert rest.is_alive()  # the shared part is under way, and may fail
    shared.requeue()
    assert rest.result() == [1, 2, 3]
    assert work_off(group, south, set()) == [4]


def test_progress_tracker_keeps_earlier_items_when_unrelated_items_are_added(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    everything = rayraft.Progress(ann, "w")
    everything.plan(["x"])
    rayraft.Progress(ann, "w", items=["a"]).plan(["b"])
    rayraft.Progress(ann, "w", items=["c"]).plan()
    assert everything.counts() == {"todo": 4, "doing": 0, "done": 0}
    kept = everything.take()
    assert kept is not None
    rayraft.Progress(ann, "w", items=[kept.key]).plan()  # it replaces the list of that part
    assert everything.counts()["doing"] == 1
    kept.requeue()
    assert work_off(group, everything, set()) == ["a", "b", "c", "x"]


def test_progress_retry_makes_a_completed_item_pending_again(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    work = rayraft.Progress(ann, "w", items=["a", "b"])
    assert work_off(group, work, set()) == ["a", "b"]
    assert work.retry("b", "c") == 1
    assert work.counts() == {"todo": 1, "doing": 0, "done": 1}
    assert work_off(group, work, set()) == ["b"]


def test_stored_tracebacks_are_shortened_when_many_jobs_fail() -> None:
    jobs, desk = QueueState(), Desk()
    jobs.put("m/1/a#0", [*range(2 * MANY)], False, desk)
    error = "Traceback\n" + 100 * "far down\n" + "OSError: it broke\n"
    for number in range(2 * MANY):
        jobs.take(f"m/1/a#{number}", (True, None, 1), False, desk)
        jobs.leave(f"m/1/a#{number}", desk, error)
    texts = [text for _, text, _, _ in jobs.failures.values()]
    assert texts[0] == error
    assert texts[-1] == "OSError: it broke"


class Desk:
    """Stands for a coordinator to which nobody listens."""

    def tell(self, ticket: str, answer: Any) -> None: ...
    def begin(self, ticket: str, ttl: float | None) -> None: ...
    def end(self, ticket: str) -> None: ...
