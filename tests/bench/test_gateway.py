"""The `gateway` section of `rayraft bench`. These tests say nothing about speed."""

import io
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from rich.console import Console

from rayraft.bench.peers import outside
from rayraft.bench.peers.clients.outside_load import run_puts
from rayraft.bench.peers.processes import NotInstalled
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.sections.gateway import gateway
from tests.bench.support import example_gateway_results, named, text


def test_gateway_is_measured_as_ratios_to_ray_client_and_etcd() -> None:
    metrics = named(example_gateway_results())
    assert metrics["sequential.of_ray_client_p50"] == pytest.approx(0.1)
    assert metrics["sequential.of_etcd_p50"] == pytest.approx(1.25)
    assert metrics["batched.of_inside"] == pytest.approx(0.8)


def test_missing_comparison_system_is_skipped_with_its_reason() -> None:
    results = example_gateway_results(missing=["etcd"])
    assert "etcd was not measured: install it" in text(results.table())
    assert "etcd" in results.details["left_out"]
    assert "sequential.of_etcd_p50" not in named(results)
    assert "sequential.of_ray_client_p50" in named(results)


@pytest.mark.parametrize("records", [1, 7, 1000])
def test_put_load_generator_sends_full_batches_and_records_one_latency_per_reply(records: int) -> None:
    sent, replied = list[int](), list[None]()

    def remote(batch: dict[str, bytes]) -> SimpleNamespace:
        sent.append(len(batch))
        assert len(sent) - len(replied) <= 3
        return SimpleNamespace(result=lambda: replied.append(None))

    handle = SimpleNamespace(put=lambda key, value: None, put_many=SimpleNamespace(remote=remote))
    result = run_puts(handle, in_flight=3, batch=5, value_size=16, records=records, seconds=0)
    assert sent == [5] * len(replied) == [5] * sum(result["histogram"].values())
    assert len(sent) >= 3


def test_gateway_benchmark_is_skipped_with_a_hint_without_the_tls_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cryptography", None)
    results = gateway(Plan(), ProgressDisplay(Console(file=io.StringIO())))
    assert (results.rows, len(results.notes)) == ([], 1)
    assert "pip install '.[tls]'" in results.notes[0]


def test_ray_client_is_skipped_with_an_install_hint_if_it_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outside, "find_spec", lambda module: None)
    with pytest.raises(NotInstalled, match=r"ray\[client\]"), outside.start_ray_client(tmp_path, "group"):
        pass
