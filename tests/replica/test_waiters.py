"""Whom the leader wakes, and how many guards that costs, on a manual clock."""

from types import SimpleNamespace

import pytest

import rayraft
from rayraft.machine.calls import encode_call
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.wire.requests import Status, pack_calls, reply
from rayraft.machine.wire.wait_polls import ParkedCall, Roster, decode_wakeups
from rayraft.replica.queries.waiters import ABSENT_SECONDS, GUARDS_PER_APPLY, REGATHER_SECONDS, WaiterHandler
from rayraft.replica.queries.waiting_lines import EXCLUSIVE_SECONDS, TURN_SECONDS

evaluated = []


class Doors:
    def __init__(self):
        self.opened = []

    @rayraft.command
    def open(self, *doors):
        self.opened += doors

    @rayraft.command(when=lambda self, door: evaluated.append(door) or door in self.opened)
    def enter(self, door):
        self.opened.remove(door)


class Leader:
    def __init__(self):
        self.machine, self.log, self.clock = (
            ObjectMachine(Doors),
            SimpleNamespace(applied=0),
            SimpleNamespace(turn_start=1),
        )
        raft, pause = SimpleNamespace(term=1, log=self.log), SimpleNamespace(readers=[])
        shared = SimpleNamespace(raft=raft, machine=self.machine, turn_clock=self.clock, apply_pause=pause)
        self.handler, self.callers = WaiterHandler(shared), []

    def open(self, *doors):
        self.machine.apply(pack_calls([encode_call("open", doors, {})]))
        self.log.applied += 1
        self.advance(0)

    def advance(self, seconds):
        self.clock.turn_start += seconds
        self.handler.advance()
        self.handler.check()
        for caller in self.callers:
            caller.poll()


class Caller:
    def __init__(self, leader, *doors):
        self.handler, self.roster, self.woken, self.is_dead = leader.handler, Roster(len(leader.callers)), [], False
        leader.callers.append(self)
        for number, door in enumerate(doors):
            self.roster.add(number, ParkedCall(pack_calls([encode_call("enter", (door,), {})])))
        self.poll()

    def poll(self):
        while not self.is_dead and self.roster.next_poll(1):
            self.send()

    def send(self):
        poll = self.roster.poll

        def answer(data):
            if data[0] == Status.OK:
                self.woken += self.roster.on_response(poll, decode_wakeups(data[1:]))

        self.handler.subscribe(poll.encode(), answer, self)


@pytest.fixture
def leader():
    yield Leader()
    evaluated.clear()


@pytest.mark.parametrize(("doors", "limit"), [([0] * 1000, 1), (range(1000), GUARDS_PER_APPLY + 1)])
def test_a_command_costs_few_guards_and_starves_nobody(leader, doors, limit):
    caller = Caller(leader, *doors)
    for _ in range(100):
        evaluated.clear()
        leader.open(doors[-1])
        assert len(evaluated) <= limit
    assert caller.woken == [doors[-1]]


def test_an_idle_leader_reaches_every_line(leader):
    caller = Caller(leader, *range(1000))
    leader.open(999)
    for _ in range(10):
        leader.advance(leader.handler.next_due - leader.clock.turn_start)
    assert caller.woken == [999]


def test_distinct_commands_are_woken_one_at_a_time(leader):
    caller = Caller(leader, *range(50))
    leader.open(*range(50))
    leader.open()
    assert caller.woken == [0]
    leader.advance(EXCLUSIVE_SECONDS)
    assert caller.woken == [0, 1]


def test_a_slow_waiter_loses_its_turn(leader):
    slow, second = Caller(leader, 0), Caller(leader, 0)
    leader.open(0)
    assert (slow.woken, second.woken) == ([0], [])
    leader.advance(TURN_SECONDS)
    assert second.woken == [0]


def test_many_dead_clients_are_found_together(leader):
    *dead, alive = [Caller(leader, 0, 0) for _ in range(30)]
    for caller in dead:
        caller.is_dead = True
    leader.open(0)
    leader.advance(TURN_SECONDS)
    leader.advance(ABSENT_SECONDS)
    assert alive.woken == [0]


def test_a_closed_link_gives_up_its_places_but_a_released_poll_does_not(leader):
    closed, released, last = (Caller(leader, 0) for _ in range(3))
    leader.handler.drop_link(closed)
    leader.handler.release_polls(released)
    leader.open(0)
    released.send()
    assert (closed.woken, released.woken, last.woken) == ([], [0], [])


def test_waiters_reclaim_their_places_after_a_failover(leader):
    first, second = Caller(leader, 0), Caller(leader, 0)
    leader.handler.reject_all(reply(Status.BUSY))
    for caller in (second, first):
        caller.send()
        caller.poll()
        leader.open(0)
    leader.advance(REGATHER_SECONDS)
    assert (first.woken, second.woken) == ([0], [])
