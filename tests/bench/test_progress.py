"""The progress lines that a benchmark prints when its output is not a terminal."""

from __future__ import annotations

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
