"""The `tls` section of the benchmark."""

import io
import sys
from unittest.mock import Mock

import pytest
from rich.console import Console

from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Latency
from rayraft.bench.sections.tls import _warm_up, tls, tls_results
from rayraft.errors import RayraftError


def test_tls_to_plaintext_ratio_is_computed_per_round() -> None:
    rounds = {"plain": [1.0, 2.0, 10.0], "tls": [1.1, 6.0, 11.0]}
    latencies = {side: [Latency.from_samples([value] * 2) for value in values] for side, values in rounds.items()}
    figures = {figure.name: figure.value for figure in tls_results(256, latencies, rounds).figures()}
    assert figures["of_plain.p50"] == figures["of_plain.rate"] == pytest.approx(1.1)


def test_tls_benchmark_is_skipped_with_a_note_without_the_tls_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cryptography", None)
    results = tls(Plan(), ProgressDisplay(Console(file=io.StringIO())))
    assert "pip install '.[tls]'" in results.notes[0]
    assert not list(results.figures())


def test_warm_up_continues_until_a_link_is_open_and_fails_if_none_opens(monkeypatch: pytest.MonkeyPatch) -> None:
    target, load = Mock(), Mock()
    monkeypatch.setattr(f"{tls.__module__}._batched_rate", load)
    monkeypatch.setattr(f"{tls.__module__}.node_reports", lambda _: [Mock(callers=int(load.call_count == 2))])
    _warm_up(target, Plan())
    assert load.call_count == 2
    monkeypatch.setattr(f"{tls.__module__}.LINK_TIMEOUT_SECONDS", 0)
    with pytest.raises(RayraftError, match="the group has no links"):
        _warm_up(target, Plan())
