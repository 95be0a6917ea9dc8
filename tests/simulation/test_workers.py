"""Processes that lock, queue and watch, and die or fall asleep: the invariants of `Referee` must hold among them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from rayraft.lab.simulation import simulate
from rayraft.lab.simulation.plan import Fault
from rayraft.lab.simulation.workers import Worker
from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.coordination.flows import Scheduling
from rayraft.machine.coordination.locks import Line
from rayraft.machine.coordination.queues import Jobs
from rayraft.machine.feed import ChangeFeed
from rayraft.machine.marks import command
from rayraft.machine.services import Services
from rayraft.replica.due_timers import ScheduledCallProposer
from rayraft.replica.watching import TopicIndex, WatchHandler
from tests.simulation.support import first_failure

SEEDS = 24
MANY = 3_000
HUNTED = 80


def test_the_invariants_hold() -> None:
    faults: Counter[str] = Counter()
    for seed in range(SEEDS):
        faults.update(simulate(seed, workers=True).faults)
    assert faults["worker dies"] > 5 * SEEDS
    assert faults["locks taken over"] > SEEDS
    assert faults["jobs done"] > SEEDS
    assert faults["events missed"] > SEEDS / 12
    assert faults["steps done"] > SEEDS
    assert faults["runs taken over"] > SEEDS / 4
    assert faults["workers declared dead"]
    assert faults[Fault.WALL_CLOCK.value]


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_many_seeds() -> None:
    for seed in range(SEEDS, SEEDS + MANY):
        simulate(seed, workers=True)


def test_a_seed_replays_its_run() -> None:
    assert simulate(5, workers=True) == simulate(5, workers=True)


# --- planted bugs -----------------------------------------------------------------------------------------------------


def two_have_the_lock(patch: pytest.MonkeyPatch) -> None:
    """A lock that is held by one is given to a second one."""
    patch.setattr(Line, "enter", lambda self, ticket, wish, wait, desk: self._grant(ticket, wish, desk))


def a_token_comes_twice(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Services, "next_token", lambda self, founded: 7)


def a_job_is_done_and_stays(patch: pytest.MonkeyPatch) -> None:
    """A job that was acknowledged goes back into the queue."""

    def finish(self: Jobs, ticket: str, desk: Any) -> bool:
        had = ticket in self.taken
        self.leave(ticket, desk)
        return had

    patch.setattr(Jobs, "finish", finish)


def a_job_can_be_put_after_it_was_done(patch: pytest.MonkeyPatch) -> None:
    remove = Jobs._remove
    patch.setattr(Jobs, "_remove", lambda self, number, done: remove(self, number, done=False))


def an_event_at_the_edge_is_missed(patch: pytest.MonkeyPatch) -> None:
    """A watch that is one event too far behind is not told so."""
    patch.setattr(ChangeFeed, "first_event_number", property(lambda self: self.last_event_number - len(self.events)))


def a_watch_skips_what_came_meanwhile(patch: pytest.MonkeyPatch) -> None:
    """Events between two polls are left out."""
    patch.setattr(TopicIndex, "has_events", lambda self, feed, poll: False)


def a_watch_is_told_of_the_last_event_only(patch: pytest.MonkeyPatch) -> None:
    news = WatchHandler._encode_events
    patch.setattr(
        WatchHandler, "_encode_events", lambda self, feed, poll, events: news(self, feed, poll, [*events][-1:])
    )


def nobody_learns_of_the_dead(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ScheduledCallProposer, "_due_exit_callbacks", lambda self, timers: [])


def the_line_forgets_who_waits(patch: pytest.MonkeyPatch) -> None:
    """Who is next in line gets the lock, and is not told."""
    patch.setattr(Coordinator, "tell", lambda self, ticket, answer: None)


def who_gave_up_keeps_what_came_too_late(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Coordinator, "put_back", command(lambda self, ticket: self.withdraw(ticket)))


def a_resized_semaphore_has_many_more(patch: pytest.MonkeyPatch) -> None:
    resize = Line.resize
    patch.setattr(Line, "resize", lambda self, size, desk: resize(self, size + 9, desk))


def a_closed_connection_is_taken_for_a_death(patch: pytest.MonkeyPatch) -> None:
    """The nodes take a process that is cut off for dead at once."""
    be_cut_off = Worker._isolate

    def mutant(self: Worker, seconds: float) -> None:
        for node in self.world.nodes.values():
            node.report_process_exits([self.name])
        be_cut_off(self, seconds)

    patch.setattr(Worker, "_isolate", mutant)


def who_is_cut_off_does_not_notice_it(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Worker, "_renew_lease", lambda self, asked, news: None)


def the_run_of_a_dead_worker_stays_pending(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Scheduling, "_set_back", lambda self, name, ticket, error: False)


def a_run_sleeps_for_ever(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Scheduling, "wake", lambda self, desk: [*self._rested()])


def the_next_worker_begins_a_run_anew(patch: pytest.MonkeyPatch) -> None:
    offer = Scheduling._offer
    patch.setattr(
        Scheduling, "_offer", lambda self, name, desk: self.runs[name].steps.clear() or offer(self, name, desk)
    )


# What each breaks, and a seed that shows it.
PLANTED = {
    the_run_of_a_dead_worker_stays_pending: ("liveness", 1),
    a_run_sleeps_for_ever: ("liveness", 1),
    the_next_worker_begins_a_run_anew: ("stable step result", 1),
    a_closed_connection_is_taken_for_a_death: ("mutual exclusion", 1),
    who_is_cut_off_does_not_notice_it: ("mutual exclusion, single acknowledgment, or increasing tokens", 10),
    two_have_the_lock: ("mutual exclusion", 0),
    a_token_comes_twice: ("increasing tokens", 1),
    a_job_is_done_and_stays: ("single acknowledgment", 1),
    a_job_can_be_put_after_it_was_done: ("single acknowledgment", 1),
    an_event_at_the_edge_is_missed: ("complete watch", 0),
    a_watch_skips_what_came_meanwhile: ("complete watch", 1),
    a_watch_is_told_of_the_last_event_only: ("complete watch", 2),
    nobody_learns_of_the_dead: ("liveness", 0),
    the_line_forgets_who_waits: ("liveness", 7),
    who_gave_up_keeps_what_came_too_late: ("liveness", 16),
    a_resized_semaphore_has_many_more: ("semaphore limit", 54),
}


@pytest.mark.parametrize("plant", PLANTED)
def test_a_planted_bug_is_caught(plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    invariant, known = PLANTED[plant]
    assert first_failure(simulate, (known, *range(HUNTED)), workers=True).violation.name in invariant
