"""Timers that expire together."""

from types import SimpleNamespace

import pytest

from rayraft.util import ticks


@pytest.mark.parametrize(("now", "seconds"), [(100.0, 2.0), (100.5, 1.5), (101.75, 0.25)])
def test_timers_expire_at_the_same_moment_and_within_one_period(
    monkeypatch: pytest.MonkeyPatch, now: float, seconds: float
) -> None:
    monkeypatch.setattr(ticks, "time", SimpleNamespace(monotonic=lambda: now))
    assert ticks.seconds_to_next_tick(2.0) == seconds
