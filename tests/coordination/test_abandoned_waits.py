"""Who gives up, is interrupted, runs out of time or closes the handle leaves the line, and takes nothing later."""

import asyncio
import contextlib
import queue
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import rayraft
from rayraft.client import waiting
from rayraft.client.requests.lane import Coalescer
from rayraft.client.waiting import sync_and_async
from rayraft.coordination import held
from rayraft.coordination.mailbox import Mailbox, Waiter
from rayraft.errors import ClientClosed, CommandTimeout, LockLost, NoSuchGroup
from tests.client.support import interrupted
from tests.coordination.support import WAIT_TIMEOUT, Processes, Solo, Thread
from tests.support import until

Wait = Callable[[rayraft.Handle], Any]


def loop_over(jobs: Any) -> None:
    for _ in jobs:
        pass


async def first_of(jobs: Any) -> Any:
    async for job in jobs:
        return job
    return None


def unfinished(coord: rayraft.Handle) -> rayraft.Progress:
    return rayraft.Progress(coord, "p", items=["a"])


# Each waits for something that `occupied` keeps from it.
WAITS: dict[str, Wait] = {
    "acquire": lambda coord: rayraft.Lock(coord, "l").acquire(),
    "with": lambda coord: rayraft.Lock(coord, "l").__enter__(),
    "parts": lambda coord: rayraft.Semaphore(coord, "s", 2).acquire(2),
    "lead": lambda coord: rayraft.Election(coord, "e").lead("me"),
    "get": lambda coord: rayraft.Queue(coord, "q").get(),
    "take": lambda coord: rayraft.Queue(coord, "q").take(),
    "for job in": lambda coord: loop_over(rayraft.Queue(coord, "q")),
    "put": lambda coord: rayraft.Queue(coord, "full", 1).put(2),
    "progress": lambda coord: unfinished(coord).take(),
    "barrier": lambda coord: rayraft.Barrier(coord, "b", 2).wait(),
    "latch": lambda coord: rayraft.Latch(coord, "c", 1).wait(),
}
IN_COROUTINES: dict[str, Callable[[rayraft.Handle], Any]] = {
    "acquire": lambda coord: rayraft.Lock(coord, "l").acquire.remote(),
    "with": lambda coord: rayraft.Lock(coord, "l").__aenter__(),
    "lead": lambda coord: rayraft.Election(coord, "e").lead.remote("me"),
    "get": lambda coord: rayraft.Queue(coord, "q").get.remote(),
    "async for": lambda coord: first_of(rayraft.Queue(coord, "q")),
    "progress": lambda coord: unfinished(coord).take.remote(),
    "latch": lambda coord: rayraft.Latch(coord, "c", 1).wait.remote(),
}


@pytest.fixture
def occupied(group: Solo, processes: Processes) -> Iterator[rayraft.Handle]:
    """A process that has everything that others may wait for."""
    _, coord = processes.new()
    had = [rayraft.Lock(coord, "l").acquire(), rayraft.Semaphore(coord, "s", 2).acquire()]
    had += [rayraft.Election(coord, "e").lead("another"), unfinished(coord).take()]
    rayraft.Queue(coord, "full", 1).put(1)
    yield coord
    assert had


def count_waiting(group: Solo) -> int:
    """Return how many wait for anything."""
    coord = group.object
    tickets = [(ticket, name) for each in coord._tickets.values() for ticket, (name, _) in each.items()]
    return sum(coord._places[name].waits(ticket) for ticket, name in tickets)


def nobody_waits(group: Solo) -> bool:
    return not group.do(lambda: count_waiting(group))


def somebody_waits(group: Solo) -> bool:
    return not nobody_waits(group)


@pytest.mark.long
@pytest.mark.parametrize("wait", WAITS)
def test_interrupted_thread_leaves_the_wait_queue(
    wait: str, group: Solo, occupied: rayraft.Handle, processes: Processes
) -> None:
    _, coord = processes.new()
    interrupted(lambda: WAITS[wait](coord), lambda: somebody_waits(group))
    until(lambda: nobody_waits(group))


@pytest.mark.parametrize("wait", IN_COROUTINES)
def test_cancelled_coroutine_leaves_the_wait_queue(
    wait: str, group: Solo, occupied: rayraft.Handle, processes: Processes
) -> None:
    _, coord = processes.new()

    async def cancelled() -> None:
        task = asyncio.create_task(IN_COROUTINES[wait](coord))
        while not await asyncio.to_thread(somebody_waits, group):
            await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(cancelled())
    until(lambda: nobody_waits(group))


def test_waiting_on_the_lock_lost_event_can_be_interrupted(group: Solo, processes: Processes) -> None:
    _, coord = processes.new()
    held = rayraft.Lock(coord, "l").acquire()
    assert held is not None
    begun = threading.Event()
    interrupted(lambda: begun.set() or held.lost.wait(), begun.is_set)  # type: ignore[func-returns-value]


def test_job_granted_to_a_just_cancelled_coroutine_is_requeued(group: Solo, processes: Processes) -> None:
    """It is given to the coroutine, which is cancelled before it runs again."""
    (_, ann), (_, bob) = processes.new(), processes.new()
    jobs, others = rayraft.Queue(ann, "jobs"), rayraft.Queue(bob, "jobs")

    async def cancelled_too_late() -> None:
        task = asyncio.create_task(jobs.get.remote())
        while not await asyncio.to_thread(somebody_waits, group):
            await asyncio.sleep(0)
        mailbox = Mailbox.for_handle(ann)
        while not any(each.pending_response for each in mailbox._live_waiters()):  # it has not seen its ticket yet
            await asyncio.sleep(0)
        others.put("order 17")
        while not all(each.pending_response.done() for each in mailbox._live_waiters()):  # type: ignore[union-attr]
            threading.Event().wait(0.001)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(cancelled_too_late())
    assert others.get(timeout=WAIT_TIMEOUT) == "order 17"
    until(lambda: others.taken() == 0)


def test_job_granted_to_a_dead_process_is_requeued(group: Solo, processes: Processes) -> None:
    """It is given to the process before anybody knows that this is dead."""
    (name, ann), (_, bob) = processes.new(), processes.new()
    ann.take("queue/jobs", f"{name}#1")
    others = rayraft.Queue(bob, "jobs")
    others.put("order 17")
    group.end_process(name)
    assert others.get(timeout=WAIT_TIMEOUT) == "order 17"


# --- closed handles ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("wait", WAITS)
def test_closing_a_handle_cancels_its_pending_waits(
    wait: str, group: Solo, occupied: rayraft.Handle, processes: Processes
) -> None:
    _, coord = processes.new()
    contender = Thread(lambda: WAITS[wait](coord))
    until(lambda: somebody_waits(group))
    coord.close()
    with pytest.raises(ClientClosed):
        contender.result()
    until(lambda: nobody_waits(group))


def test_closing_a_handle_releases_its_locks_and_jobs(group: Solo, processes: Processes) -> None:
    (_, ann), (_, bob) = processes.new(), processes.new()
    jobs = rayraft.Queue(ann, "jobs")
    jobs.put_many(["a", "b"])
    with ann:
        held, job = rayraft.Lock(ann, "nightly").acquire(), jobs.take()
        assert jobs.get() == "b"
        assert held is not None
    assert held.lost.is_set()
    held.release()
    with pytest.raises(LockLost, match="its handle was closed"):
        held.check()
    assert not job.done()
    assert rayraft.Lock(bob, "nightly").acquire(timeout=WAIT_TIMEOUT) is not None
    assert rayraft.Queue(bob, "jobs").get(timeout=WAIT_TIMEOUT) == "a"
    with pytest.raises(queue.Empty):
        rayraft.Queue(bob, "jobs").get(timeout=0)
    until(lambda: ann._access.current_client is None)


def test_handle_closed_during_an_outage_releases_its_lock_afterwards(group: Solo, processes: Processes) -> None:
    (_, ann), (_, bob) = processes.new(), processes.new()
    held = rayraft.Lock(ann, "nightly").acquire()
    client, _ = ann._access.client(WAIT_TIMEOUT)
    group.be_silent()
    ann.close()
    assert held is not None
    assert held.lost.is_set()
    assert not client.closed
    group.answer_again()
    assert rayraft.Lock(bob, "nightly").acquire(timeout=WAIT_TIMEOUT) is not None
    until(lambda: client.closed)


def test_election_candidate_or_leader_can_withdraw(group: Solo, processes: Processes) -> None:
    (_, ann), (_, bob) = processes.new(), processes.new()
    election, other = rayraft.Election(ann, "scheduler"), rayraft.Election(bob, "scheduler")
    leading = election.lead("first")
    second = Thread(lambda: other.lead("second"))
    until(election.waiting)
    other.withdraw()
    assert second.result() is None
    until(lambda: not election.waiting())
    election.withdraw()
    assert leading is not None
    assert leading.lost.is_set()
    assert election.leader() is None


# --- a silent group ---------------------------------------------------------------------------------------------------

LIMITED: dict[str, Wait] = {
    "acquire": lambda coord: rayraft.Lock(coord, "free").acquire(timeout=0.01),
    "not blocking": lambda coord: rayraft.Lock(coord, "free").acquire(blocking=False),
    "lead": lambda coord: rayraft.Election(coord, "free").lead(timeout=0.01),
    "parts": lambda coord: rayraft.Semaphore(coord, "free", 2).acquire(2, timeout=0.01),
    "get": lambda coord: rayraft.Queue(coord, "there").get(timeout=0.01),
    "take": lambda coord: rayraft.Queue(coord, "there").take(timeout=0.01),
    "put": lambda coord: rayraft.Queue(coord, "new").put(1, timeout=0.01),
    "latch": lambda coord: rayraft.Latch(coord, "c", 1).wait(timeout=0.01),
    "barrier": lambda coord: rayraft.Barrier(coord, "b", 2).wait(timeout=0.01),
    "coroutine": lambda coord: asyncio.run(rayraft.Lock(coord, "free").acquire.remote(timeout=0.01)),  # type: ignore[arg-type]
}


@pytest.mark.long
@pytest.mark.parametrize("begun", [True, False])
@pytest.mark.parametrize("call", LIMITED)
def test_request_to_an_unresponsive_group_times_out_and_acquires_nothing_later(
    call: str, begun: bool, group: Solo, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without that, a thread here would wait for as long as the handle says, which is longer than the test may take."""
    monkeypatch.setattr(waiting, "MIN_REPLY_TIMEOUT_SECONDS", 0.05)
    monkeypatch.setattr(Coalescer, "begin_round", lambda *_: None)  # the caller's thread sends each call at once
    coord, other = group.connect(1e6), group.connect()
    rayraft.Queue(other, "there").put("a")
    if begun:
        with rayraft.Lock(coord, "another"):
            pass
        assert not rayraft.Lock(coord, "another").locked()  # a release in flight would hold the next call back
    group.be_silent()
    with pytest.raises(CommandTimeout) as caught:
        LIMITED[call](coord)
    assert caught.value.outcome_known == (call not in ("put", "barrier") or not begun)
    group.answer_again()
    coord.overview()
    until(lambda: not any(look(place) for place in other.overview().values()))
    assert rayraft.Queue(other, "there").qsize() == 1


def look(place: dict[str, Any]) -> Any:
    return place.get("holding") or place.get("waiting") or place.get("taken")


def test_queued_lock_waiter_times_out_when_the_group_stops_responding(
    group: Solo, monkeypatch: pytest.MonkeyPatch
) -> None:
    coord, other, on_queued = group.connect(1e6), group.connect(), Waiter.response_future
    held = rayraft.Lock(other, "l").acquire()
    monkeypatch.setattr(Waiter, "response_future", lambda waiter: (group.be_silent(), on_queued(waiter))[1])
    assert rayraft.Lock(coord, "l").acquire(timeout=0.01) is None
    assert somebody_waits(group)
    group.answer_again()
    until(lambda: not rayraft.Lock(other, "l").waiting())
    assert held is not None


def test_lock_release_is_resent_after_the_client_session_expires(group: Solo) -> None:
    coord, other = group.connect(), group.connect()
    held = rayraft.Lock(coord, "l").acquire()
    assert held is not None
    group.do(lambda: group.replica.machine.sessions.advance_time(group.replica.machine.sessions.time + 10**10))
    held.release()
    assert rayraft.Lock(other, "l").acquire(timeout=WAIT_TIMEOUT) is not None


# --- errors that are kept ---------------------------------------------------------------------------------------------


def check_a_kept_error_keeps_no_lock(group: Solo, fail: Callable[[rayraft.Handle], Any]) -> None:
    """The library, or the program, still has the error. Nothing is released by the garbage collector alone."""
    ann, bob = group.connect(), group.connect()
    kept: list[BaseException] = []

    def work() -> None:
        with rayraft.Lock(ann, "nightly").acquire():  # type: ignore[union-attr]
            fail(ann)

    try:
        work()
    except Exception as error:
        kept.append(error)
    assert kept
    assert rayraft.Lock(bob, "nightly").acquire(timeout=WAIT_TIMEOUT) is not None


def test_with_block_releases_the_lock_even_if_its_exception_is_retained(group: Solo) -> None:
    check_a_kept_error_keeps_no_lock(group, lambda _: 1 / 0)


def test_keeping_a_closed_handle_does_not_keep_its_callers_variables_alive(group: Solo) -> None:
    """Each caller of a closed handle gets an error of its own."""
    closed = group.connect()
    lock = rayraft.Lock(closed, "other")
    lock.locked()
    assert closed.overview() == {}
    closed.close()

    alive: weakref.WeakSet[rayraft.Lock] = weakref.WeakSet()

    def work() -> None:
        variable = rayraft.Lock(closed, "nightly")
        alive.add(variable)
        closed.overview()

    with contextlib.suppress(ClientClosed):
        work()
    assert not alive


def test_lock_is_released_if_acquire_times_out_while_renewing_a_late_grant(
    group: Solo, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It came so late that its time to live may be over."""
    ann, bob = group.connect(), group.connect()
    had = rayraft.Lock(bob, "nightly", ttl=60).acquire()
    waiting = Thread(rayraft.Lock(ann, "nightly", ttl=60).acquire)
    until(lambda: rayraft.Lock(bob, "nightly").waiting())
    monkeypatch.setattr(held, "uptime", lambda: 1e9)  # this process was asleep

    def renew(self: Any) -> Any:
        raise CommandTimeout("no answer")
        yield

    monkeypatch.setattr(held.Holding, "renew", sync_and_async(renew))
    assert had is not None
    had.release()
    with pytest.raises(CommandTimeout) as kept:
        waiting.result()
    until(lambda: not rayraft.Lock(bob, "nightly").locked())
    assert kept.value


@pytest.mark.parametrize("error", [ClientClosed, NoSuchGroup])
def test_client_that_closes_between_two_polls_fails_the_waiters_and_stops_the_resync(
    error: type[Exception], processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann, bob = processes.new()[1], processes.new()[1]
    mailbox = Mailbox.for_handle(bob)
    granted, pending = (Thread(rayraft.Queue(bob, name).get) for name in ("first", "second"))
    until(lambda: sum(each.pending_response is not None for each in mailbox._live_waiters()) == 2)

    def close_and_expire(seconds: float | None) -> bool:
        mailbox._client.close(error("closed"))
        return False  # an expired lease starts a resync

    monkeypatch.setattr(mailbox.lease, "renew", close_and_expire)
    rayraft.Queue(ann, "first").put("job")
    with pytest.raises(error):
        pending.result()
    with contextlib.suppress(error):  # the grant races with the failure
        granted.result()
    Thread(mailbox._resync_tickets).result()
