"""Locks, semaphores and elections, as programs use them."""

import asyncio
import gc
import pickle
import weakref
from typing import Any

import pytest

import rayraft
from rayraft.client.handle import client_of
from rayraft.client.process.holdings import release_all_holdings
from rayraft.coordination.mailbox import Mailbox
from rayraft.errors import BadCall, BadConfiguration, ClientClosed, LockLost, NoSuchGroup, StaleFence, WrongGroup
from rayraft.machine.keyvalue import KeyValue
from rayraft.util.uptime import uptime
from tests.coordination.support import WAIT_TIMEOUT, Processes, Solo, Thread, solo
from tests.support import until


def test_lock_is_granted_in_fifo_order_with_increasing_tokens(group: Solo, processes: Processes) -> None:
    (_, ann), (_, bob), (name, cid) = (processes.new() for _ in range(3))
    lock = rayraft.Lock(ann, "nightly")
    with lock as held:
        assert lock.locked()
        first = Thread(rayraft.Lock(bob, "nightly").acquire)
        until(lambda: len(lock.waiting()) == 1)
        second = Thread(rayraft.Lock(cid, "nightly").acquire)
        until(lambda: len(lock.waiting()) == 2)
        assert lock.waiting()[1] == name
    taken = first.result()
    assert taken.token > held.token
    assert second.is_alive()
    taken.release()
    assert second.result().token > taken.token
    assert lock.holders()[0].process == name


def test_timed_out_or_cancelled_acquire_leaves_the_wait_queue(group: Solo, processes: Processes) -> None:
    (_, ann), (_, bob) = processes.new(), processes.new()
    lock, other = rayraft.Lock(ann, "nightly"), rayraft.Lock(bob, "nightly")
    held = lock.acquire()
    assert held is not None
    assert other.acquire(blocking=False) is None
    assert other.acquire(timeout=0.01) is None
    assert lock.waiting() == []

    async def cancelled() -> None:
        task = asyncio.create_task(other.acquire.remote())
        while not await lock.waiting.remote():
            await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(cancelled())
    until(lambda: lock.waiting() == [])
    held.release()
    assert other.acquire(timeout=WAIT_TIMEOUT) is not None


def test_process_exit_releases_all_its_locks(group: Solo, processes: Processes) -> None:
    (name, ann), (_, bob) = processes.new(), processes.new()
    held = [rayraft.Lock(ann, each).acquire() for each in ("a", "b")]
    waiting = Thread(rayraft.Lock(bob, "b").acquire)
    until(lambda: rayraft.Lock(bob, "b").waiting())
    group.end_process(name)
    assert waiting.result().token > held[1].token  # type: ignore[union-attr]
    assert not rayraft.Lock(bob, "a").locked()


def test_lock_freed_by_a_dead_process_is_not_granted_to_a_waiter_in_that_same_process(
    group: Solo, processes: Processes
) -> None:
    (name, ann), (_, bob) = processes.new(), processes.new()
    mine = rayraft.Lock(ann, "a").acquire()
    assert mine is not None
    again = Thread(rayraft.Lock(ann, "a").acquire)
    until(lambda: rayraft.Lock(bob, "a").waiting() == [name])
    group.end_process(name)
    until(lambda: not rayraft.Lock(bob, "a").locked())
    assert again.is_alive()  # this process is only taken for dead: nobody tells it anything any more


def test_lock_outlives_its_held_object_until_its_process_exits(group: Solo, processes: Processes) -> None:
    (name, ann), (_, bob) = processes.new(), processes.new()
    reference = weakref.ref(rayraft.Lock(ann, "nightly").acquire())
    gc.collect()
    assert reference() is not None
    assert rayraft.Lock(bob, "nightly").acquire(blocking=False) is None
    group.end_process(name)
    until(lambda: not rayraft.Lock(bob, "nightly").locked())


def test_released_and_expired_locks_are_not_kept_in_memory(group: Solo, processes: Processes) -> None:
    group.stop_clock()
    _, ann = processes.new()
    released = weakref.ref(rayraft.Lock(ann, "released").acquire())
    expired = weakref.ref(rayraft.Semaphore(ann, "expired", 2, ttl=60).acquire())
    released().release()
    group.pass_time(61)
    until(lambda: released() is None and expired() is None)


def test_lock_is_lost_when_its_ttl_expires(group: Solo, processes: Processes) -> None:
    group.stop_clock()
    (_, ann), (_, bob) = processes.new(), processes.new()
    held = rayraft.Lock(ann, "nightly", ttl=60).acquire()
    assert held is not None
    held.check()
    group.pass_time(50)
    held.renew()
    group.pass_time(50)
    assert rayraft.Lock(bob, "nightly").acquire(blocking=False) is None
    group.pass_time(11)
    new = rayraft.Lock(bob, "nightly").acquire(timeout=WAIT_TIMEOUT)
    assert new is not None
    assert held.lost.wait(WAIT_TIMEOUT)
    with pytest.raises(LockLost):
        held.check()
    with pytest.raises(LockLost):
        held.renew()
    held.release()
    assert rayraft.Lock(bob, "nightly").holders()[0].token == new.token


def test_holder_detects_ttl_expiry_by_its_local_clock(
    group: Solo, processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = [1000.0]
    for module in ("held", "locks"):
        monkeypatch.setattr(f"rayraft.coordination.{module}.uptime", lambda: clock[0])
    _, ann = processes.new()
    held = rayraft.Lock(ann, "nightly", ttl=10).acquire()
    assert held is not None
    assert not held.lost.is_set()
    clock[0] += 9.05  # the leader's clock may be faster
    assert held.lost.is_set()
    assert held.lost.wait(0)


def test_reacquiring_a_lock_in_the_same_thread_raises_instead_of_deadlocking(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    lock = rayraft.Lock(ann, "nightly")
    with lock, pytest.raises(BadCall, match="would deadlock"), lock:
        pass
    with lock:
        pass


def test_async_lock_can_be_released_by_another_task(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    lock = rayraft.Lock(ann, "nightly")

    async def enter_and_leave() -> None:
        await asyncio.create_task(lock.__aenter__())
        assert await lock.locked.remote()
        await asyncio.create_task(lock.__aexit__(None, None, None))

    asyncio.run(enter_and_leave())
    assert not lock.locked()


def test_lock_provides_mutual_exclusion_between_coroutines(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    lock = rayraft.Lock(ann, "nightly")
    inside: list[int] = []

    async def work(number: int) -> None:
        async with lock as held:
            inside.append(number)
            await asyncio.sleep(0)
            assert inside[-1] == number
            held.check()

    async def many() -> None:
        await asyncio.gather(*map(work, range(10)))

    asyncio.run(many())
    assert sorted(inside) == list(range(10))


def test_large_semaphore_request_is_not_starved_by_small_ones(group: Solo, processes: Processes) -> None:
    (_, ann), (_, bob) = processes.new(), processes.new()
    gpus, others = rayraft.Semaphore(ann, "gpus", 4), rayraft.Semaphore(bob, "gpus", 4)
    one, two = gpus.acquire(), gpus.acquire(2)
    assert one is not None
    assert two is not None
    large = Thread(lambda: others.acquire(3))
    until(lambda: gpus.waiting())
    assert gpus.acquire(blocking=False) is None  # one is free, but somebody waits
    one.release()
    assert large.is_alive()
    two.release()
    with large.result():
        assert gpus.acquire(blocking=False) is not None
    with pytest.raises(BadCall, match="1 to 4"):
        gpus.acquire(5)
    with gpus, gpus, pytest.raises(ValueError, match="4 places, not 5"):
        rayraft.Semaphore(bob, "gpus", 5).acquire()


def test_a_semaphore_can_be_resized_while_it_is_in_use(group: Solo, processes: Processes) -> None:
    (_, ann), (_, bob) = processes.new(), processes.new()
    gpus, others = rayraft.Semaphore(ann, "gpus", 2), rayraft.Semaphore(bob, "gpus", 2)
    had = [gpus.acquire(), gpus.acquire()]
    waiting = Thread(others.acquire)
    until(gpus.waiting)
    gpus.resize(6)
    late = waiting.result()  # those who were made for 2 go on with 6
    large = rayraft.Semaphore(bob, "gpus", 6).acquire(3, timeout=WAIT_TIMEOUT)
    assert large is not None
    gpus.resize(1)
    for held in (*had, late):
        held.release()  # type: ignore[union-attr]
        assert others.acquire(blocking=False) is None
    large.release()
    with others.acquire(timeout=WAIT_TIMEOUT):  # type: ignore[union-attr]
        assert gpus.acquire(blocking=False) is None
    with pytest.raises(BadCall, match="has 1 permits"):
        gpus.acquire(2)
    with pytest.raises(ValueError, match="has 1 places, so nobody can have 2"):
        others.acquire(2)
    with pytest.raises(BadCall, match="positive integer"):
        gpus.resize(0)


def test_election_reports_its_leader_and_streams_leader_changes(group: Solo, processes: Processes) -> None:
    (_, ann), (_, bob) = processes.new(), processes.new()
    election, other = rayraft.Election(ann, "scheduler"), rayraft.Election(bob, "scheduler")
    assert election.leader() is None
    changes = election.changes()
    with other.lead(value="10.0.0.7") as held:
        assert election.leader() == ("10.0.0.7", held.token)
        assert changes.next(WAIT_TIMEOUT).value == ("10.0.0.7", held.token)
        next_one = Thread(lambda: election.lead(value="10.0.0.8"))
        until(lambda: election.waiting())
    assert changes.next(WAIT_TIMEOUT).value[0] == "10.0.0.8"
    next_one.result().release()
    assert changes.next(WAIT_TIMEOUT).kind == "delete"


def test_write_with_a_stale_fencing_token_is_rejected(group: Solo, processes: Processes) -> None:
    (name, ann), (_, bob) = processes.new(), processes.new()
    with solo(KeyValue, "ledger") as store:
        ledger = store.connect()
        old = rayraft.Lock(ann, "nightly").acquire()
        ledger.options(fence=old).put("day", 1)
        group.end_process(name)  # it is only taken for dead
        new = rayraft.Lock(bob, "nightly").acquire()
        ledger.options(fence=old).put("day", 2)  # nobody else has called yet
        ledger.options(fence=new).put("day", 3)
        with pytest.raises(StaleFence, match="a holder with the newer token"):
            ledger.options(fence=old).put("day", 4)
        with pytest.raises(StaleFence), ledger.options(fence=old.fence).batch() as batch:  # type: ignore[union-attr]
            batch.put("day", 5)
        with pytest.raises(StaleFence):
            batch.results  # noqa: B018
        assert ledger.options(fence=old).get("day") == 3
        with pytest.raises(BadConfiguration, match="fence must be a lock"):
            ledger.options(fence="nightly")


def test_fencing_tokens_increase_across_restarts_and_recoveries(group: Solo, processes: Processes) -> None:
    _, ann = processes.new()
    lock = rayraft.Lock(ann, "nightly")
    tokens = []
    for step in range(3):
        with lock as held:
            tokens.append(held.token)
        if step:
            later = int(group.cluster_id[:8], 16) + 1
            group.restart(f"{later:08x}{'0' * 12}")
        else:
            group.restart()
    assert tokens == sorted(set(tokens))
    assert tokens[2] - tokens[1] > 1000  # what was lost in between cannot have had so many


def test_lock_object_can_be_pickled() -> None:
    handle: Any = "a handle"
    lock = pickle.loads(pickle.dumps(rayraft.Lock(handle, "nightly")))
    assert lock.name == "nightly"


def test_invalid_lock_arguments_raise_with_an_explanation(group: Solo) -> None:
    with pytest.raises(BadCall, match=r"start one for all your locks"):
        rayraft.Lock("coord", "nightly").acquire()  # type: ignore[arg-type]
    with pytest.raises(BadCall, match="a non-empty string"):
        rayraft.Lock(group.connect(), "")
    with pytest.raises(BadCall, match="number of seconds"):
        rayraft.Lock(group.connect(), "a").acquire(timeout="soon")  # type: ignore[arg-type]
    with pytest.raises(BadCall, match="positive number"):
        rayraft.Lock(group.connect(), "a", ttl=0)


def test_coordinator_rejects_a_name_without_the_right_type_prefix(group: Solo, processes: Processes) -> None:
    """A snapshot could not tell what such a place was."""
    _, ann = processes.new()
    with pytest.raises(
        ValueError, match=r"'nightly' must begin with lock/ or semaphore/ or election/: use rayraft.Lock"
    ):
        ann.acquire("nightly", "m/1/a#1")
    with pytest.raises(ValueError, match="'lock/jobs' must begin with queue/"):
        ann.put("lock/jobs", "m/1/a#1", [1])
    assert ann.overview() == {}


# --- a process that the group does not hear ---------------------------------------------------------------------------


class Apart:
    """Moves the clock of this process ahead, as after a pause or while it is cut off."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.ahead = 0.0
        for module in ("coordination.lease", "coordination.held", "coordination.locks", "client.watches.polls"):
            patch.setattr(f"rayraft.{module}.uptime", self.clock)

    def clock(self) -> float:
        return uptime() + self.ahead


def test_holder_considers_its_lock_lost_when_its_lease_expires(
    group: Solo, processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    apart = Apart(monkeypatch)
    monkeypatch.setattr("rayraft.coordination.lease.RENEWAL_GRACE_SECONDS", 0.0)
    (_, ann), (_, bob) = processes.new(), processes.new()
    held = rayraft.Lock(ann, "nightly").acquire()
    assert held is not None
    apart.ahead = 0.89 * 90
    held.check()
    waiting = Thread(held.lost.wait)
    apart.ahead = 0.91 * 90
    with pytest.raises(LockLost):
        held.check()
    assert waiting.result()
    assert (
        rayraft.Lock(bob, "nightly").acquire(timeout=WAIT_TIMEOUT) is not None
    )  # whoever was told so has given it back


def test_paused_holder_rechecks_its_locks_before_reporting_them_lost(
    group: Solo, processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    group.stop_clock()
    apart = Apart(monkeypatch)
    monkeypatch.setattr("rayraft.coordination.lease.RENEWAL_GRACE_SECONDS", WAIT_TIMEOUT)
    (name, ann), (_, bob) = processes.new(), processes.new()
    kept, lost = rayraft.Lock(ann, "kept").acquire(), rayraft.Lock(ann, "lost").acquire()
    assert kept is not None
    assert lost is not None
    group.do(lambda: group.object.leave(lost.ticket))
    apart.ahead = 3600.0
    told = Thread(kept.lost.is_set)
    group.pass_time(11)  # the group answers the question that the process had asked before
    assert not told.result()
    until(lost.lost.is_set)
    assert [holder.process for holder in rayraft.Lock(bob, "kept").holders()] == [name]


def test_process_without_keepalives_loses_its_lock_after_the_timeout(
    group: Solo, processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    group.stop_clock()
    (name, ann), (_, bob) = processes.new(), processes.new()
    held = rayraft.Lock(ann, "nightly").acquire()
    monkeypatch.setattr(Mailbox, "_send_poll", lambda self, poll: None)

    def is_free_after(seconds: float) -> bool:
        group.pass_time(seconds)
        group.do(lambda: None)
        group.do(lambda: group.replica.timing.liveness.declare_dead([name]))
        return rayraft.Lock(bob, "nightly").acquire(blocking=False) is not None

    assert not any(is_free_after(8) for _ in range(11))  # a leader that stood still for longer would not count that
    until(lambda: is_free_after(1))
    assert held is not None


def test_exit_hook_releases_all_locks_and_cancels_waiters(group: Solo, processes: Processes) -> None:
    (_, ann), (_, bob) = processes.new(), processes.new()
    held = rayraft.Lock(ann, "nightly").acquire()
    assert held is not None
    waiting = Thread(rayraft.Lock(ann, "nightly").acquire)
    until(lambda: rayraft.Lock(bob, "nightly").waiting())
    release_all_holdings()
    assert held.lost.is_set()
    with pytest.raises(ClientClosed):
        waiting.result()
    until(lambda: not rayraft.Lock(bob, "nightly").locked())


def test_exit_hook_goes_on_after_a_client_whose_group_is_gone(processes: Processes) -> None:
    handles = [processes.new()[1] for _ in range(2)]
    holdings = [
        rayraft.Lock(handle, f"{number}{name}").acquire() for number, handle in enumerate(handles) for name in "ab"
    ]
    client_of(handles[0]).close(NoSuchGroup("gone"))
    release_all_holdings()
    assert all(held is not None and held.lost.is_set() for held in holdings)
    until(lambda: not rayraft.Lock(processes.new()[1], "1b").locked())


def test_holder_learns_which_locks_it_still_holds_after_a_group_restart(
    group: Solo, processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayraft.coordination.mailbox.RECONNECT_SECONDS", 0.0)
    _, ann = processes.new()
    kept, lost = rayraft.Lock(ann, "kept").acquire(), rayraft.Lock(ann, "lost").acquire()
    assert kept is not None
    assert lost is not None
    mailbox = Mailbox.for_handle(ann)
    ann.leave(lost.ticket)
    mailbox._on_poll_response(NoSuchGroup("it was shut down"))
    group.restart()
    until(lost.lost.is_set)
    kept.check()


def test_lock_is_lost_when_another_group_takes_the_coordinator_name(processes: Processes) -> None:
    _, ann = processes.new()
    held = rayraft.Lock(ann, "nightly").acquire()
    Mailbox.for_handle(ann)._on_poll_response(WrongGroup("the name belongs to another group"))
    with pytest.raises(LockLost):
        held.check()
