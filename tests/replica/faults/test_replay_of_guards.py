"""A guard is part of its command: a replay gives it the logged clock, and notices another verdict."""

import pytest

import rayraft
from rayraft.machine.api.context import using_wall_clock
from rayraft.machine.checks.packages import InstalledPackages
from rayraft.machine.wire.requests import ACTOR_RULES, LATEST_RULES
from rayraft.replica.log_time import LogTime
from rayraft.storage.crash_marker import CrashMarker, CrashRecord
from tests.replica.support import Caller, Group, ask, healthy, result_of

outside = {"is_open": False}


class DelayQueue:
    def __init__(self):
        self.jobs = []

    @rayraft.command
    def put(self, job, delay):
        self.jobs.append((rayraft.wall_time() + delay, job))

    @rayraft.command(when=lambda self: self.jobs[0][0] <= rayraft.wall_time())
    def take(self):
        return self.jobs.pop(0)[1]

    @rayraft.command(when=lambda self: outside["is_open"])
    def take_if_open(self):
        return self.jobs.pop(0)[1]

    @rayraft.query
    def pending(self):
        return [job for _, job in self.jobs]


class Site(Group):
    def __init__(self):
        self.markers = {}
        super().__init__(DelayQueue, digest_entries=1000)
        self.caller = Caller(self, self.elect())

    def make_machine(self, node):
        machine = super().make_machine(node)
        machine.record_outcomes(lambda: InstalledPackages({"Python": "3.11"}))
        return machine

    def start(self, node):
        super().start(node, deaths=CrashMarker(self.markers.setdefault(node, CrashRecord())))
        self[node].timing.log_time.start()

    def call(self, method, *args):
        self.until(self.caller.submit(self.elect(), method, *args).__len__)

    def restart(self):
        self.rest(1)
        for node in [*self.logs]:
            self.kill(node)
            self.start(node)
        self.rest(3)

    def pending(self):
        self.until(lambda: healthy(self))
        answers = ask(self.elect(), "pending")
        self.until(lambda: answers)
        return result_of(answers)

    def refusals(self):
        return {replica.status().replay_refusal for replica in self.replicas.values()}


@pytest.mark.parametrize("rules", [ACTOR_RULES, LATEST_RULES])
def test_a_replayed_guard_sees_the_logged_wall_time(monkeypatch, rules):
    monkeypatch.setattr(LogTime, "shared_rules", lambda self: rules)
    site = Site()
    with using_wall_clock(lambda: site.time_of_day[1] + site.now):
        site.call("put", "a", 2)
        site.call("put", "b", 2)
        site.call("take")
        site.rest(2)
        site.call("take")
        assert site.pending() == ["b"]
        site.restart()
        assert site.pending() == ["b"]


@pytest.mark.parametrize(
    ("first", "problem"),
    [(False, "its guard (when=) was false and is now true"), (True, "its guard (when=) is now false")],
)
def test_a_replay_with_another_verdict_is_refused(monkeypatch, first, problem):
    site = Site()
    monkeypatch.setitem(outside, "is_open", first)
    site.call("put", "a", 0)
    site.call("take_if_open")
    before = site.pending()
    monkeypatch.setitem(outside, "is_open", not first)
    site.restart()
    [refusal] = site.refusals()
    assert "take_if_open()" in refusal
    assert problem in refusal
    monkeypatch.setitem(outside, "is_open", first)
    site.restart()
    assert site.pending() == before


def test_a_log_without_verdicts_replays_as_before(monkeypatch):
    """Version 1.2.0 recorded a false guard as no error."""
    monkeypatch.setattr(LogTime, "shared_rules", lambda self: ACTOR_RULES)
    site = Site()
    site.call("put", "a", 0)
    site.call("take_if_open")
    assert not any(any(marker.error_outcomes) for marker in site.markers.values())
    site.restart()
    assert site.pending() == ["a"]
