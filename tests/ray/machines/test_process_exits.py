"""Collecting the exit statuses of client processes."""

from concurrent.futures import Future
from types import SimpleNamespace

from rayraft.ray.machines.process_exits import _collect_exit_statuses


def test_collecting_process_exit_statuses_returns_partial_results_on_timeout() -> None:
    answered: Future[dict[str, bool]] = Future()
    answered.set_result({"a": True})
    calls = [SimpleNamespace(future=lambda: answered), SimpleNamespace(future=Future)]
    assert _collect_exit_statuses(calls, 2, 0.0) == {"a": True}
