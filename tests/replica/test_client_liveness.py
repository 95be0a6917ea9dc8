"""A process that hears nothing of the leaders takes its locks for lost before one of them gives it up."""

import random
from collections.abc import Callable

import pytest

from rayraft.replica import client_liveness
from rayraft.replica.client_liveness import Liveness

SILENCE, ME = 90.0, "machine/1/0"
RUNS = 300


class Leader:
    """A node that leads, or still believes so. Its clock goes up to 10 % faster than that of the process."""

    def __init__(self, dice: random.Random) -> None:
        self.liveness = Liveness(SILENCE)
        self.rate, self.offset = dice.uniform(1.0, 1.1), dice.uniform(0.0, 1e6)
        self.term = self.confirmed = 0.0

    def clock(self, now: float) -> float:
        return self.offset + now * self.rate

    def look(self, now: float) -> None:
        self.liveness.tick(int(self.term), self.clock(now))


def run(seed: int) -> int:
    """Let a process ask leaders, which change. Nobody can ever say whether it lives. Return how often it was given up.

    Of two leaders only the newer one is confirmed by others; the older one learns of its end a little later.
    """
    dice = random.Random(seed)
    leaders = [Leader(dice) for _ in range(3)]
    real, term, trusted, given_up = leaders[0], 1, 0.0, 0
    real.term = 1
    now, silent_until = 0.0, 0.0
    while now < 1000:
        now += dice.uniform(0.1, 5.0)
        if dice.random() < 0.03:
            term += 1
            real = dice.choice(leaders)
            real.term = term
        real.confirmed = now
        real.look(now)
        if now > silent_until:
            asked = dice.choice([leader for leader in leaders if now - leader.confirmed < 20 or leader is real])
            asked.look(now)
            asked.liveness.record_keepalive(ME, awaited=True, polling=True)
            trust = asked.liveness.lease_seconds(ME, (now - asked.confirmed) * asked.rate)
            if (trust and now < trusted) or not trusted:
                trusted = now + trust
            if dice.random() < 0.1:
                silent_until = now + dice.uniform(0, 250)
        real.liveness.declare_dead([ME])
        if ME in real.liveness.dead_processes:
            assert now >= trusted, f"seed {seed}: given up at {now:.1f}, trusts until {trusted:.1f}"
            given_up += 1
            real.liveness.dead_processes.clear()  # the calls for its end are made, and it begins anew
            trusted = silent_until = 0.0
    return given_up


def test_process_is_never_declared_dead_before_its_lease_expires() -> None:
    assert sum(run(seed) for seed in range(RUNS)) > RUNS


def trust_for_too_long(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(client_liveness, "LEASE_FRACTION_OF_TIMEOUT", 1.0)


def vouch_after_the_end_of_the_term(patch: pytest.MonkeyPatch) -> None:
    trust = Liveness.lease_seconds
    patch.setattr(Liveness, "lease_seconds", lambda self, process, unsure: trust(self, process, 0.0))


@pytest.mark.parametrize("plant", [trust_for_too_long, vouch_after_the_end_of_the_term])
def test_lease_simulation_catches_each_planted_bug(
    plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError, match="trusts until"):
        [run(seed) for seed in range(RUNS)]


def led(*, until: float) -> Liveness:
    """Return what a leader knows that has looked every second."""
    found = Liveness(SILENCE)
    for second in range(int(until) + 1):
        found.tick(1, float(second))
    return found


def test_leader_pause_does_not_count_toward_the_keepalive_timeout() -> None:
    found = led(until=50)
    found.tick(1, 5000.0)
    found.declare_dead([ME])
    assert not found.dead_processes
    assert found.seconds_since_keepalive(ME) < SILENCE


def test_keepalive_timeout_restarts_in_a_new_term() -> None:
    """Meanwhile the process may have talked to another one."""
    found = led(until=89)
    found.tick(3, 90.0)
    found.declare_dead([ME])
    assert not found.dead_processes


def test_client_process_declared_dead_gets_no_new_lease_until_it_has_been_cleaned_up() -> None:
    found = led(until=100)
    found.declare_dead([ME])
    found.record_keepalive(ME, awaited=True, polling=True)
    assert found.lease_seconds(ME, 0.0) == 0
    found.record_keepalive(ME, awaited=False, polling=True)
    assert found.lease_seconds(ME, 0.0) > 0


def test_new_term_keeps_exited_processes_marked_dead_but_not_those_that_only_timed_out() -> None:
    found = led(until=100)
    found.record_exits(["dead"])
    found.declare_dead([ME])
    found.tick(2, 101.0)
    assert [*found.dead_processes] == ["dead"]


def test_list_of_dead_client_processes_is_capped_in_size() -> None:
    found = led(until=100)
    for number in range(20_000):
        found.record_keepalive(str(number), awaited=True, polling=True)
    assert found.seconds_since_keepalive("0") == 0
    found.record_exits(map(str, range(5000)))
    assert len(found.dead_processes) == client_liveness.MAX_DEAD_PROCESSES


def test_keepalive_becomes_overdue_only_for_a_polling_process() -> None:
    found = led(until=10)
    found.record_keepalive("asks", awaited=True, polling=False)
    found.record_keepalive("asks", awaited=True, polling=True)
    found.record_keepalive("is connected", awaited=True, polling=False)
    for second in range(10, 200):
        found.tick(1, float(second))
        assert found.is_keepalive_overdue("asks") == (second > 30)
        assert not found.is_keepalive_overdue("is connected")
