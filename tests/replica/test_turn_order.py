"""Woken commands share rounds, and take effect in the order of their line. Three replicas, on a manual clock."""

import random
from collections import deque

import pytest

import rayraft
from rayraft.machine.api.guards import is_not_ready
from rayraft.machine.calls import decode_results, encode_call
from rayraft.machine.wire.requests import Status, encode_request, pack_calls
from rayraft.machine.wire.wait_polls import ParkedCall, Roster, decode_wakeups
from rayraft.replica.queries.waiting_lines import EXCLUSIVE_SECONDS
from tests.replica.support import Caller, Group


class Shop:
    def __init__(self):
        self.items = deque()
        self.opens_at = 0.0

    @rayraft.command
    def put(self, *items):
        self.items.extend(items)

    @rayraft.command(when=lambda self, buyer: self.items)
    def take(self, buyer=None):
        return self.items.popleft()

    @rayraft.command(when=lambda self: rayraft.now() >= self.opens_at)
    def admit(self):
        self.opens_at = rayraft.now() + 0.05
        return rayraft.now()


class Consumer(Caller):
    """A client whose calls are all in line. It resends the woken ones only when the test says so."""

    def __init__(self, site, *calls):
        super().__init__(site, site.leader)
        self.leader = site.leader
        self.calls = [encode_call(name, tuple(args), {}) for name, *args in calls or [("take",)]]
        self.parked = [ParkedCall(pack_calls([call])) for call in self.calls]
        self.roster = Roster(self.session >> 1)
        self.woken = []
        self.received = {}
        self.refusals = 0
        self.answers = []
        for number, parked in enumerate(self.parked):
            self.roster.add(number, parked)
        self.poll()

    def poll(self):
        while poll := self.roster.next_poll(self.session):
            self.leader.watch(poll.encode(), lambda data, poll=poll: self._on_wakeups(poll, data), self)

    def _on_wakeups(self, poll, data):
        if data[0] == Status.OK:
            self.woken += self.roster.on_response(poll, decode_wakeups(data[1:]))

    def resend(self):
        numbers, self.woken = self.woken, []
        if numbers:
            self.number += 1
            request = encode_request(self.session, self.number, 0, [self.calls[number] for number in numbers])
            self.leader.submit(request, lambda data: self._on_reply(numbers, data))

    def _on_reply(self, numbers, data):
        self.answers.append(Status(data[0]))
        for number, result in zip(numbers, decode_results(data[1:]) if data[0] == Status.OK else (), strict=False):
            if is_not_ready(result):
                self.refusals += 1
                self.roster.add(number, self.parked[number])
            else:
                self.received[number] = result
                self.roster.remove(number)


class Site(Group):
    def __init__(self):
        super().__init__(Shop)
        self.leader = self.elect()
        self.producer = Caller(self, self.leader)
        self.consumers = []

    def line_up(self, count, *calls):
        self.consumers += [Consumer(self, *calls) for _ in range(count)]
        return self.consumers[-count:]

    def put(self, *items):
        self.producer.run(self.leader, "put", *items)

    def tick(self, *senders):
        for consumer in senders:
            consumer.resend()
        self.step(0.001)
        for consumer in self.consumers:
            consumer.poll()
        self.leader.check()

    def received(self):
        return [result for consumer in self.consumers for _, result in sorted(consumer.received.items())]

    def run_rounds(self):
        """Resend every woken call, the last in line first. Return the size of each round."""
        sizes = []
        self.tick()
        while size := sum(len(consumer.woken) for consumer in self.consumers):
            sizes.append(size)
            self.tick(*reversed(self.consumers))
            self.tick()
        return sizes


@pytest.fixture
def site():
    return Site()


@pytest.mark.parametrize(("clients", "calls"), [(1, 60), (60, 1), (6, 10)])
def test_rounds_double_while_items_last(site, clients, calls):
    site.line_up(clients, *[("take",)] * calls)
    site.put(*range(50))
    assert site.run_rounds() == [1, 2, 4, 8, 16, 29]
    assert site.received() == [*range(50)]


def test_calls_with_other_arguments_share_rounds(site):
    site.line_up(1, *[("take", buyer) for buyer in range(15)])
    site.put(*range(15))
    assert site.run_rounds() == [1, 2, 4, 8]
    assert site.received() == [*range(15)]


def test_single_items_wake_nobody_in_vain(site):
    consumers = site.line_up(5)
    for item in range(4):
        site.put(item)
        assert site.run_rounds() == [1]
    assert not any(consumer.refusals for consumer in consumers)


def round_of_two(site, *items):
    """Serve the head of a line, so that the next two are woken together for these items."""
    head, first, second = site.line_up(3)
    site.put("head", *items)
    site.tick()
    site.tick(head)
    site.tick()
    assert first.woken == second.woken == [0]
    return first, second


def test_an_early_request_waits_for_the_turn_before_it(site):
    first, second = round_of_two(site, "a", "b")
    site.tick(second)
    assert not second.answers
    site.tick(first)
    assert site.received() == ["head", "a", "b"]


def test_an_early_request_continues_when_the_turn_before_it_is_cancelled(site):
    first, second = round_of_two(site, "a")
    site.tick(second)
    first.roster.remove(0)
    first.poll()
    site.tick()
    assert second.received == {0: "a"}


def test_a_silent_waiter_delays_other_requests_only_briefly(site):
    first, second = round_of_two(site, "a", "b")
    site.tick(second)
    site.rest(EXCLUSIVE_SECONDS)
    assert second.refusals == 1
    site.tick(first)
    site.run_rounds()
    assert site.received() == ["head", "a", "b"]


def test_a_later_turn_does_not_overtake_one_that_was_refused(site):
    first, second = round_of_two(site, "stolen")
    assert site.producer.run(site.leader, "take", "thief") == "stolen"
    first.resend()
    site.put("a")
    site.tick(second)
    site.run_rounds()
    assert (first.received, second.received) == ({0: "a"}, {})


@pytest.mark.parametrize(("items", "is_served"), [("abc", True), ("ab", False)])
def test_a_new_call_lets_a_moving_line_finish_instead_of_joining_it(site, items, is_served):
    first, second = round_of_two(site, *items)
    answers = site.producer.submit(site.leader, "take")
    site.tick()
    assert not answers
    site.tick(first, second)
    site.tick()
    [result] = decode_results(answers[0][1:])
    assert site.received() == ["head", "a", "b"]
    assert result == "c" if is_served else is_not_ready(result)


def test_a_new_call_is_refused_at_once_if_the_line_stands_still(site):
    site.line_up(1)
    site.tick()
    answers = site.producer.submit(site.leader, "take")
    site.tick()
    assert is_not_ready(decode_results(answers[0][1:])[0])


def test_a_deposed_leader_answers_the_requests_that_it_has_delayed(site):
    _, second = round_of_two(site, "a", "b")
    site.tick(second)
    site.leader.reject_all(bytes([Status.BUSY]))
    assert second.answers == [Status.BUSY]


@pytest.mark.parametrize("seed", range(10))
def test_items_go_out_in_order_however_requests_are_delayed(site, seed):
    rng = random.Random(seed)
    for _ in range(8):
        site.line_up(1, *[("take",)] * rng.randint(1, 4))
    total = sum(len(consumer.calls) for consumer in site.consumers)
    items = deque(range(total))
    for _ in range(2000):
        if items and rng.random() < 0.1:
            batch = [items.popleft() for _ in range(min(len(items), rng.randint(1, 6)))]
            site.producer.submit(site.leader, "put", *batch)
        site.tick(*rng.sample(site.consumers, 3))
        if len(site.received()) == total:
            break
    assert site.received() == [*range(total)]


def test_a_limiter_on_the_clock_admits_most_of_its_rate(site):
    [consumer] = site.line_up(1, *[("admit",)] * 20)
    for _ in range(1300):  # milliseconds, of which 950 are the limiter's own
        site.tick(consumer)
    assert len(consumer.received) == 20
