"""Long polls stay cheap and fair when there are many of them."""

from queue import SimpleQueue

import msgspec
import pytest

import rayraft
from rayraft.machine.api.change_feed import POLL_FROM_CURRENT_POSITION, Poll, PollResponse, encode
from rayraft.machine.wire.requests import Status
from tests.coordination.support import WAIT_TIMEOUT, Thread, solo
from tests.support import until


def test_identical_long_polls_share_one_request_that_survives_one_caller_cancelling() -> None:
    with solo(rayraft.KeyValue) as group:
        store, responses = group.connect(), SimpleQueue[PollResponse]()
        store.follow()
        client = store._access.current_client
        client.poll(Poll("", POLL_FROM_CURRENT_POSITION, "key", exact=True, state=False), responses.put)
        start = responses.get(timeout=WAIT_TIMEOUT)
        poll = Poll(start.home, start.position, "key", exact=True, state=False)
        withdraw_first, *_ = [client.poll(poll, responses.put) for _ in range(20)]
        assert group.do(lambda: group.replica.pending_polls) == 1
        withdraw_first()
        store.put("key", 1)
        assert [len(responses.get(timeout=WAIT_TIMEOUT).events) for _ in range(19)] == [1] * 19
        assert responses.empty()


def test_worker_receives_its_job_even_if_the_node_answers_long_polls_without_waiting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with solo() as group:

        def poll_without_slot(node: int, poll: bytes, done: object) -> None:
            group._arrive(lambda: group.replica.watch_without_waiting(poll, done))

        monkeypatch.setattr(group, "poll", poll_without_slot)
        coord = group.connect()
        jobs = rayraft.Queue(coord, "jobs")
        worker = Thread(jobs.get)
        until(lambda: (coord.look("queue/jobs") or {}).get("waiting"))
        assert group.do(lambda: group.replica.pending_polls) == 0
        jobs.put("order")
        assert worker.result() == "order"


def test_idle_poll_without_a_slot_renews_its_lease_once_per_keepalive_interval() -> None:
    with solo() as group:
        group.stop_clock()
        request = encode(Poll(group.cluster_id, 0, "@machine/1/0", exact=True, state=False))

        def poll() -> bytes:
            replies: list[bytes] = []
            group.do(lambda: group.replica.watch_without_waiting(request, replies.append))
            (only,) = replies
            return only

        for _ in range(2):
            group.connect().look("lock/a")  # the node is the leader, and has read its clock
            renewal = poll()
            assert renewal[0] == Status.OK
            assert msgspec.msgpack.decode(renewal[1:], type=PollResponse).trust
            assert Status.BUSY in {poll()[0], poll()[0]}
            group.pass_time(10)  # the keepalive interval
