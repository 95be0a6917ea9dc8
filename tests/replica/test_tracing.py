"""A traced request is answered like any other, and says where its time went."""

from collections.abc import Callable
from typing import Any

import pytest

from rayraft.machine.calls import encode_call
from rayraft.machine.wire.requests import Status, encode_request
from rayraft.machine.wire.spans import LeaderSteps, split_spans
from rayraft.raft.types import AnyMessage, StepsReport, StepsRequest
from rayraft.replica import Replica
from tests.replica.support import Caller, Group, result_of, status_of

WRITE, SYNC, WAY = 0.002, 0.005, 0.001  # seconds that a disk takes, and a message


class SlowGroup(Group):
    """A group in which time passes while disks work and messages travel."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.lose = self.travel
        self.seen: list[AnyMessage] = []
        for log in self.logs.values():
            log.write = self.takes(WRITE, log.write)  # type: ignore[method-assign]
            log.sync = self.takes(SYNC, log.sync)  # type: ignore[method-assign]

    def takes(self, seconds: float, work: Callable[..., None]) -> Callable[..., None]:
        def slowly(*args: Any) -> None:
            self.now += seconds
            work(*args)

        return slowly

    def travel(self, message: AnyMessage) -> bool:
        self.now += WAY
        self.seen.append(message)
        return False


def trace(group: Group, caller: Caller, replica: Replica, value: int) -> tuple[LeaderSteps, list[bytes]]:
    """Send a traced put, and return its steps and its answers."""
    caller.number += 1
    answers: list[bytes] = []
    request = encode_request(caller.session, caller.number, 0, [encode_call("put", ("k", value), {})])
    replica.submit_traced(request, answers.append)
    group.until(lambda: answers)
    steps, answer = split_spans(answers[0])
    return steps, [answer]


def test_trace_spans_match_the_simulated_disk_and_network_delays() -> None:
    group = SlowGroup()
    leader = group.elect()
    caller = Caller(group, leader)
    begin = group.now + 0.01  # the turn comes a step later
    steps, answer = trace(group, caller, leader, 1)
    assert result_of(answer) is None
    assert (steps.write, steps.sync) == (pytest.approx(WRITE), pytest.approx(SYNC))
    assert steps.turn == pytest.approx(0.01)
    assert steps.followers >= WRITE + SYNC, "the followers of this test begin after the leader's sync"
    assert steps.total <= group.now - begin + 0.01 + 1e-9
    assert steps.follower is not None
    assert (steps.follower.write, steps.follower.sync) == (pytest.approx(WRITE), pytest.approx(SYNC))
    assert steps.follower.link >= 2 * WAY


def test_followers_report_spans_only_for_traced_requests() -> None:
    group = SlowGroup()
    leader = group.elect()
    caller = Caller(group, leader)
    caller.run(leader, "put", "k", 0)
    assert not [message for message in group.seen if isinstance(message, (StepsRequest, StepsReport))]
    trace(group, caller, leader, 1)
    group.rest()
    asked = [message.dst for message in group.seen if isinstance(message, StepsRequest)]
    reported = [message.src for message in group.seen if isinstance(message, StepsReport)]
    assert sorted(asked) == sorted(reported) == sorted(replica.raft.id for replica in group.followers())
    assert not any(replica.writes.tracing.active for replica in group.replicas.values())


def test_leader_status_shows_sampled_request_latencies_when_enabled() -> None:
    group = SlowGroup()
    leader = group.elect()
    caller = Caller(group, leader)
    caller.run(leader, "put", "k", 0)
    assert leader.status().steps is None, "nothing is sampled unless that is wanted"
    leader.enable_latency_sampling(0.05)
    for value in range(10):
        caller.run(leader, "put", "k", value)
    steps = leader.status().steps
    assert steps is not None
    assert (steps.write, steps.sync) == (pytest.approx(WRITE), pytest.approx(SYNC))
    assert steps.follower is not None
    assert steps.follower.sync == pytest.approx(SYNC)
    requests = [message for message in group.seen if isinstance(message, StepsRequest)]
    assert 2 <= len(requests) < 20, "not each request is sampled"
    group.rest(11)
    assert leader.status().steps is None, "old samples tell nothing of now"


def test_single_node_trace_has_no_follower_spans() -> None:
    group = SlowGroup(voters=(1,))
    leader = group.elect()
    steps, _ = trace(group, Caller(group, leader), leader, 1)
    assert steps.follower is None
    assert steps.followers == pytest.approx(0)


def test_rejected_traced_request_still_returns_spans() -> None:
    """The client cuts them off whatever the answer is."""
    group = SlowGroup()
    leader = group.elect()
    caller, [follower, _] = Caller(group, leader), group.followers()
    steps, answer = trace(group, caller, follower, 1)
    assert status_of(answer) is Status.NOT_LEADER
    assert (steps.write, steps.sync, steps.followers) == (0, 0, 0)
    assert not follower.writes.tracing.active


def test_deposed_leader_rejects_a_traced_request_and_drops_its_trace() -> None:
    group = SlowGroup()
    leader = group.isolate_leader()
    answers: list[bytes] = []
    leader.submit_traced(encode_request(0, 7, 0, []), answers.append)
    group.until(lambda: answers)
    assert status_of([split_spans(answers[0])[1]]) is Status.NOT_LEADER
    assert not leader.writes.tracing.active
