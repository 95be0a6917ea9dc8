"""The progress lines that a benchmark prints when its output is not a terminal."""

import io
from types import SimpleNamespace

import pytest
from rich.console import Console

from rayraft.bench import progress


@pytest.mark.parametrize(
    ("done", "operations", "line"),
    [(25, 5000, "25%  500 ops/s  30 s left"), (25, 0, "25%  30 s left"), (1, 5000, "1%  500 ops/s")],
)
def test_progress_line_omits_the_rate_of_rounds_and_an_early_estimate(
    done: int, operations: int, line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    now, printed = 0, io.StringIO()
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: now))
    with progress.ProgressDisplay(Console(file=printed, force_terminal=False)).phase("Puts", 100) as phase:
        now = 10
        phase.advance(done, operations)
    assert printed.getvalue().splitlines()[-1].strip() == line


def test_rate_starts_over_when_a_measurement_follows_its_warm_up(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0
    rates: list[str] = []
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: now))
    phase = progress.Phase(lambda _, rate: rates.append(rate), every=5)
    for now, operations in ((5, 1000), (8, 1), (10, 401)):  # noqa: B007 (the clock reads it)
        phase.advance(0, operations)
    assert rates == ["200 ops/s", "200 ops/s"]


def test_time_left_follows_the_duration_of_the_finished_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: now))
    countdown = progress.Countdown(3, 50)
    assert str(countdown) == "about 2 min 30 s left"
    now = 20
    countdown.finish_step()
    now = 25
    assert str(countdown) == "about 35 s left"
    now = 100  # the second step overruns
    assert str(countdown) == "about 20 s left"
