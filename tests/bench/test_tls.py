"""The `tls` section of the benchmark."""

from __future__ import annotations

import io
import shutil
from pathlib import Path

import pytest
from rich.console import Console

from rayraft.lab.bench.plan import Plan
from rayraft.lab.bench.progress import ProgressDisplay
from rayraft.lab.bench.report.metrics import Latency
from rayraft.lab.bench.sections.tls import tls, tls_results
from rayraft.lab.bench.session import DataDirSettings


def test_tls_to_plaintext_ratio_is_computed_per_round() -> None:
    rounds = {"plain": [1.0, 2.0, 10.0], "tls": [1.1, 6.0, 11.0]}
    latencies = {side: [Latency.from_samples([value] * 2) for value in values] for side, values in rounds.items()}
    figures = {figure.name: figure.value for figure in tls_results(256, latencies, rounds).figures()}
    assert figures["of_plain.p50"] == figures["of_plain.rate"] == pytest.approx(1.1)


def test_tls_benchmark_is_skipped_with_a_note_if_openssl_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    results = tls(Plan(), ProgressDisplay(Console(file=io.StringIO())))
    assert "openssl" in results.notes[0]
    assert not list(results.figures())


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.skipif(not shutil.which("openssl"), reason="it needs openssl, for a certificate")
def test_tls_benchmark_reports_ratios_to_plaintext_and_cleans_up(tmp_path: Path) -> None:
    plan = Plan(records=64, seconds=0.4, sequential=20, batch=8, disks=DataDirSettings(tmp_path))
    results = tls(plan, ProgressDisplay(Console(file=io.StringIO())))
    assert results.intact
    assert {"of_plain.p50", "of_plain.rate"} <= {figure.name for figure in results.figures()}
    assert not list(tmp_path.iterdir())
