"""Workers in one process do not wait for each other's round trips."""

from collections.abc import Callable
from typing import Any

import pytest
from msgspec import msgpack

import rayraft
from rayraft.coordination import mailbox, tasks
from rayraft.machine.api.change_feed import Poll, encode
from rayraft.machine.wire.spare_polls import decode_any_poll
from rayraft.replica.queries import watches
from tests.coordination.support import WAIT_TIMEOUT, Solo, Thread, solo
from tests.planted import caught_by
from tests.support import until

WORKERS = 4


def spare_polls(group: Solo) -> int:
    count: int = group.do(lambda: sum(each.is_spare for each in group.replica.reads.watch_handler.waiting_polls))
    return count


def block_workers(group: Solo, patch: pytest.MonkeyPatch) -> tuple[rayraft.Queue, list[Thread]]:
    patch.setattr(mailbox, "SPARE_POLL_LATENCY_SECONDS", 0.0)
    jobs, workers, blocked = rayraft.Queue(group.connect(), "jobs"), [], []
    expect_grant = mailbox.Mailbox.expect_grant

    def record(self: mailbox.Mailbox, waiter: mailbox.Waiter) -> None:
        expect_grant(self, waiter)
        blocked.append(waiter.ticket)

    patch.setattr(mailbox.Mailbox, "expect_grant", record)
    for _ in range(WORKERS):
        workers.append(Thread(jobs.take))
        until(lambda: group.do(lambda: len(blocked) == len(workers)))
    return jobs, workers


def test_waiting_workers_in_one_process_receive_jobs_without_an_extra_round_trip(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with solo() as group:
        jobs, workers = block_workers(group, monkeypatch)
        assert spare_polls(group) == WORKERS - 1
        in_transit: list[tuple[Any, ...]] = []
        poll = group.poll
        monkeypatch.setattr(group, "poll", lambda *request: in_transit.append(request))
        taken = []
        for number, worker in enumerate(workers):
            jobs.put(number)
            assert spare_polls(group) == WORKERS - 1 - number, "one poll per grant"
            taken.append(worker.result())
        monkeypatch.setattr(group, "poll", poll)
        for request in in_transit:  # the regular poll repeats the grants
            poll(*request)
        assert [(job.value, job.done()) for job in taken] == [(number, True) for number in range(WORKERS)]
        group.do(group.replica.reads.watch_handler.check)


def test_slow_network_round_trip_does_not_expire_a_prefetched_job(monkeypatch: pytest.MonkeyPatch) -> None:
    now, request = 0.0, mailbox.request

    def slow_request(*args: Any, **kwargs: Any) -> Any:
        nonlocal now
        now += 2.5 * tasks.PREFETCH_SECONDS
        return request(*args, **kwargs)

    monkeypatch.setattr(tasks, "uptime", lambda: now)
    monkeypatch.setattr(tasks, "request", slow_request)
    monkeypatch.setattr(tasks.TaskSource, "_schedule_expiry", lambda self: None)
    with solo() as group:
        jobs = rayraft.Queue(group.connect(), "jobs")
        jobs.put_many("ab")
        with jobs.take(timeout=WAIT_TIMEOUT):
            pass
        jobs._expire_prefetched()
        assert len(jobs._prefetched) == 1


def no_spare_polls(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(mailbox, "MAX_SPARE_POLLS", 0)


def spare_polls_are_answered_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        watches, "decode_any_poll", lambda request: decode_any_poll(encode(msgpack.decode(request, type=Poll)))
    )


@pytest.mark.parametrize("plant", [no_spare_polls, spare_polls_are_answered_at_once])
def test_job_delivery_round_trip_test_detects_a_planted_bug(
    plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    caught_by(test_waiting_workers_in_one_process_receive_jobs_without_an_extra_round_trip, monkeypatch)
