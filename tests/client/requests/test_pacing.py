"""With network delay the client paces its requests; without it, one request is in flight."""

import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

from rayraft.client.requests import pacing
from rayraft.client.requests.pacing import MIN_INTERVAL_SECONDS, REQUESTS_PER_ROUND_TRIP, Pacer, network_delay
from rayraft.links.link import Link, LinkLost
from rayraft.raft.types import NodeId
from tests.client.support import NODES, Scenario, Scripted, scenario


@dataclass
class Distant(Scripted):
    round_trip: float = 0.0

    def round_trips(self) -> dict[NodeId, float]:
        return dict.fromkeys(NODES, self.round_trip)


@contextmanager
def client_at(round_trip: float, **config: int) -> Iterator[Scenario]:
    with scenario(Distant(round_trip=round_trip), **config) as made:
        first = made.note("first")
        made.open_session()
        made.next().ok()
        assert first.result() == "first"
        yield made


def test_a_call_does_not_wait_for_the_replies_to_earlier_calls() -> None:
    with client_at(0.005) as s:
        results, requests = [], []
        for number in range(40):
            results.append(s.note(number))
            requests.append(s.next())
        assert [request.contents for request in requests] == [[number] for number in range(40)]
        for request in reversed(requests):
            request.ok()
        assert [result.result() for result in results] == list(range(40))


def test_calls_are_batched_behind_the_request_in_flight_on_a_low_latency_network() -> None:
    with client_at(0.00005) as s:
        s.note("a")
        first = s.next()
        s.note("b"), s.note("c")
        first.ok()
        assert s.next().contents == ["b", "c"]


def test_calls_made_within_one_pacing_interval_are_batched_into_one_request() -> None:
    with client_at(3600.0) as s:
        s.note("a")
        first = s.next()
        s.note("b"), s.note("c")
        with s.client.lock:  # or the client's thread could send the first two
            s.client.backlog.commands.pacer.next_send_at = 0.0  # the interval is over
            s.note("d")
        assert [first.contents, s.next().contents] == [["a"], ["b", "c", "d"]]


def test_the_requests_in_flight_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.client.requests.lane.MAX_REQUESTS_IN_FLIGHT", 10)
    with client_at(0.005) as s:
        requests = [s.note(number) and s.next() for number in range(10)]
        s.client.backlog.commands.pacer.next_send_at = 0.0
        s.note("a"), s.note("b")
        requests[0].ok()
        assert s.next().contents == ["a", "b"]


@pytest.mark.parametrize(("round_trip", "in_flight"), [(0.0, 2), (3600.0, 12)])
def test_high_network_latency_allows_more_full_requests_in_flight_than_the_send_window(
    round_trip: float, in_flight: int
) -> None:
    with client_at(round_trip, max_window=2, packet_calls=1, request_bytes=1) as s:
        for number in range(12):
            s.note(number)
        assert len(s.client.backlog.commands.sent_requests) == in_flight


def test_send_interval_grows_while_requests_queue_and_recovers_afterwards() -> None:
    pacer = Pacer()
    pacer.set_network_delay(0.01)
    for latency, interval in ((0.011, MIN_INTERVAL_SECONDS), (0.051, 0.04), (0.011, MIN_INTERVAL_SECONDS)):
        for _ in range(100):
            pacer.record_latency(latency)
            pacer.check()
        assert pacer.interval == pytest.approx(interval, rel=0.01)


def test_one_fast_reply_resets_the_send_interval_after_a_bulk_load() -> None:
    pacer = Pacer()
    pacer.set_network_delay(0.1)
    for latency in (0.101, *[0.6] * 50, 0.101):
        pacer.record_latency(latency)
    assert pacer.interval == 0.1 / REQUESTS_PER_ROUND_TRIP


def test_one_stalled_request_barely_changes_the_send_interval() -> None:
    pacer = Pacer()
    pacer.set_network_delay(0.01)
    pacer.record_latency(0.011)
    pacer.record_latency(4.0)
    assert pacer.interval <= 0.01 / pacing.QUEUEING_SMOOTHING


def test_increased_network_delay_is_not_mistaken_for_queueing() -> None:
    pacer = Pacer()
    for delay in (0.002, 0.1):
        pacer.set_network_delay(delay)
        for _ in range(20):
            pacer.record_latency(delay + 0.001)
    assert pacer.interval == 0.1 / REQUESTS_PER_ROUND_TRIP


@pytest.mark.parametrize(
    ("round_trips", "delay"),
    [({}, 0), ({1: 5}, 5), ({1: 5, 2: 5, 3: 5}, 10), ({1: 0, 2: 3, 3: 70}, 3), ({1: 1, 2: 2, 3: 9, 4: 70, 5: 80}, 10)],
)
def test_network_delay_is_the_leader_round_trip_plus_the_quorum_round_trip(
    round_trips: dict[int, float], delay: float
) -> None:
    assert network_delay(round_trips, 1) == delay


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports a connection's round trip")
def test_tcp_connection_reports_its_round_trip_time_only_while_it_is_open() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        link = Link(socket.create_connection(server.getsockname()))
        assert link.round_trip() is not None
        link.close(LinkLost())
        assert link.round_trip() is None
