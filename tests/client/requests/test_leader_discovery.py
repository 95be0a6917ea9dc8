"""What a client learns from the nodes about the leader and the members."""

import random
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rayraft.client.requests.leader_discovery import (
    MAX_WATCH_BACKOFF,
    REFRESH_DELAY_SECONDS,
    WATCH_RETRY_SECONDS,
    LeaderTracker,
    View,
)
from rayraft.client.requests.sender import MIN_TRANSFER_BYTES_PER_SECOND
from rayraft.errors import NoSuchGroup
from tests.client.support import NODES, Scripted, scenario_in_session

numbers = st.integers(0, 2**64 - 1)


class Growing(Scripted):
    """Counts how often the client looked the nodes up."""

    def __init__(self) -> None:
        super().__init__()
        self.delays: list[float] = []

    @property
    def lookups(self) -> int:
        return len(self.delays)

    def refresh(self, delay_s: float = 0.0) -> None:
        self.delays.append(delay_s)


def tracker() -> tuple[LeaderTracker, Growing]:
    endpoints = Growing()
    return LeaderTracker(endpoints, random.Random(0)), endpoints


@given(numbers, numbers, st.lists(numbers, max_size=9))
def test_leader_and_membership_view_round_trips_through_encoding(term: int, leader: int, members: list[int]) -> None:
    view = View(term, leader, tuple(members))
    assert View.decode(view.encode()) == view


def test_client_looks_up_the_address_of_a_new_member_as_soon_as_it_learns_of_the_member() -> None:
    """When it leads, Ray's head may be away, and only the head knows where the node is."""
    found, endpoints = tracker()
    assert found.on_watch_response(NODES[0], View(3, NODES[1], (*NODES, 99)).encode(), now=1.0)
    assert endpoints.lookups == 1
    assert found.leader == NODES[1]


def test_address_lookup_is_delayed_after_a_connection_error_but_not_for_an_unknown_leader() -> None:
    """An election comes first, and callers wait for it anyway. The failed process may be back by then."""
    found, endpoints = tracker()
    found.on_watch_response(NODES[0], ConnectionError(), now=1.0)
    found.on_watch_response(NODES[1], View(3, 99, (*NODES, 99)).encode(), now=1.1)
    assert endpoints.delays == [REFRESH_DELAY_SECONDS, 0.0, 0.0]


def test_addresses_of_known_members_are_not_looked_up_again() -> None:
    found, endpoints = tracker()
    found.on_watch_response(NODES[0], View(3, NODES[1], NODES).encode(), now=1.0)
    found.on_watch_response(NODES[0], View(4, NODES[0], NODES[:2]).encode(), now=2.0)
    found.on_watch_response(NODES[0], View().encode(), now=3.0)
    assert endpoints.lookups == 0
    assert (found.term, found.leader) == (4, NODES[0])


def test_membership_update_without_a_leader_is_not_a_leader_change() -> None:
    found, endpoints = tracker()
    assert not found.on_watch_response(NODES[0], View(3, 0, (*NODES, 99)).encode(), now=1.0)
    assert endpoints.lookups == 1
    assert found.leader == 0


def test_client_backs_off_its_leader_change_polls_when_a_node_has_too_many_watchers() -> None:
    """Otherwise hundreds of clients, each asking ten times a second, would keep the node busy."""
    found, _ = tracker()

    def send_watch(now: float) -> None:
        found._watch_due[NODES[0]] = now
        found.send_watches(now, lambda *_: None)

    view, pauses = View(3, NODES[1], NODES).encode(), []
    found.on_watch_response(NODES[0], view, now=0.0)  # it reports the leader
    now = 1000.1  # of a machine that has run for a while
    for _ in range(1100):  # a float overflows after 1,024 doublings
        send_watch(now)
        found.on_watch_response(NODES[0], view, now)
        pauses.append(found._watch_due[NODES[0]] - now)
    assert pauses == pytest.approx(
        [WATCH_RETRY_SECONDS * 2**times for times in range(1, 6)] + [MAX_WATCH_BACKOFF] * 1095
    )
    send_watch(now)
    found.on_watch_response(NODES[0], view, now + 30.0)  # it had room, but nothing to report in this time
    assert found._watch_due[NODES[0]] == pytest.approx(now + 30.0 + WATCH_RETRY_SECONDS)


@pytest.mark.parametrize(("error", "delay"), [(None, WATCH_RETRY_SECONDS), (NoSuchGroup("g"), MAX_WATCH_BACKOFF)])
def test_failed_watches_back_off_only_after_a_shutdown(error: NoSuchGroup | None, delay: float) -> None:
    """Otherwise a few idle handles of stopped objects delay every Ray call of their process."""
    found, endpoints = tracker()
    endpoints.shutdown_error = error
    for node in [*NODES] * 10:
        found.on_watch_response(node, ConnectionError(), now=10.0)
    assert found.send_watches(10.0, lambda *_: None) == pytest.approx(10.0 + delay)


def test_failed_call_checks_whether_a_group_that_was_shut_down_has_restarted() -> None:
    found, endpoints = tracker()
    endpoints.shutdown_error = NoSuchGroup("g")
    found.record_rejection(NODES[0], ConnectionError(), now=1.0)
    assert endpoints.lookups == 1


def test_large_request_gets_a_longer_retry_timeout() -> None:
    """Otherwise copies of 64 MB every few seconds would keep a group busy with nothing else."""
    with scenario_in_session(attempt_timeout=1.0) as s:
        begin = time.monotonic()
        s.note("x" * MIN_TRANSFER_BYTES_PER_SECOND)
        s.next()
        [sent] = s.client.backlog.commands.sent_requests.values()
        assert sent.next_attempt_at >= begin + 2.0
