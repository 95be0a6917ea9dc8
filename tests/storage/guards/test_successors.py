"""The time in a restored or recovered group's ID, from which its fencing tokens start."""

import random
from collections.abc import Callable
from typing import Any

import pytest

from rayraft.errors import BadConfiguration
from rayraft.machine.api.services import TOKENS_PER_SECOND
from rayraft.storage.guards import identity
from rayraft.storage.guards.identity import cluster_creation_time, new_cluster_id, successor_cluster_id, successor_time

NOW, HOUR, DAY = 1_800_000_000, 3600, 86400
CLOCK_ERRORS = (0, 0, 0, 6 * HOUR, -6 * HOUR, 400 * DAY, -400 * DAY, 1 - NOW)


def replace_repeatedly(seed: int, successor: Callable[..., int]) -> None:
    """Recover a group or restore any of its backups, each time by another clock, and check that tokens grow."""
    rng, now = random.Random(seed), float(NOW)
    start, entries, newest_token = int(now + rng.choice(CLOCK_ERRORS)), 0, 0
    backups: list[tuple[int, int, float]] = []
    for _ in range(8):
        assert start * TOKENS_PER_SECOND > newest_token, "a token was granted again"
        newest_token = start * TOKENS_PER_SECOND
        for is_before_backup in (True, False):
            seconds = rng.choice([0.1, 3, 600, DAY])
            now, entries, newest_token = now + seconds, entries + int(20 * seconds), newest_token + int(2000 * seconds)
            if is_before_backup:
                backups.append((start, entries, now + rng.choice(CLOCK_ERRORS)))
        clock = now + rng.choice(CLOCK_ERRORS)
        if rng.random() < 0.3:
            start = successor(clock, start, entries=entries)
        else:
            old_start, entries, taken_at = rng.choice(backups)
            start = successor(clock, old_start, entries=entries, elapsed=clock - taken_at, others=start)


def test_fencing_tokens_increase_across_restores_despite_wrong_clocks() -> None:
    for seed in range(2000):
        replace_repeatedly(seed, successor_time)


def without(argument: str) -> Callable[..., int]:
    def successor(now: float, start: int, **evidence: Any) -> int:
        return successor_time(now, start, **{**evidence, argument: 0})

    return successor


@pytest.mark.parametrize("successor", [lambda now, start, **_: int(now), without("others")])
def test_planted_bug_ignoring_predecessor_groups_is_caught_reusing_fencing_tokens(
    successor: Callable[..., int],
) -> None:
    with pytest.raises(AssertionError, match="granted again"):
        [replace_repeatedly(seed, successor) for seed in range(2000)]


def test_planted_bug_trusting_a_wrong_clock_is_caught_reusing_fencing_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(identity, "_WRONG_CLOCK_GAP_SECONDS", 0)
    with pytest.raises(AssertionError, match="granted again"):
        [replace_repeatedly(seed, successor_time) for seed in range(2000)]


def test_new_cluster_id_uses_the_current_time_when_clocks_are_correct() -> None:
    assert successor_time(NOW, NOW - DAY, entries=1000 * HOUR, elapsed=23 * HOUR, others=NOW - 60) == NOW


def test_later_restore_of_a_backup_gets_a_later_cluster_id_timestamp_despite_clock_skew() -> None:
    first, second = (successor_time(NOW + later, NOW + 6 * HOUR, elapsed=later) for later in (60, 70))
    assert second == first + 10


def test_new_cluster_id_timestamp_is_advanced_for_a_long_log_to_avoid_fencing_token_reuse() -> None:
    assert successor_time(NOW, NOW, entries=1_000_000) > NOW + 100


def test_new_cluster_id_is_later_than_all_old_ids_even_if_one_has_no_timestamp() -> None:
    ahead = 4_000_000_000
    assert cluster_creation_time(successor_cluster_id(["c", new_cluster_id(ahead)], 0)) > ahead


def test_cluster_id_timestamp_overflow_is_rejected() -> None:
    with pytest.raises(BadConfiguration, match="between 1970 and 2106"):
        successor_cluster_id([new_cluster_id(2**32 - 1)], 0)
