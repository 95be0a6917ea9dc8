"""Which process exports the metric of a shutdown."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from rayraft.ray.admin import shutdown_metric


def test_shutdown_through_ray_client_is_exported_by_a_task(monkeypatch: pytest.MonkeyPatch) -> None:
    gauge, tasks = Mock(), []

    def as_task(function: object) -> SimpleNamespace:
        return SimpleNamespace(remote=lambda *arguments: tasks.append((function, arguments)))

    monkeypatch.setattr(shutdown_metric, "ray", SimpleNamespace(remote=lambda **_: as_task, wait=Mock()))
    monkeypatch.setattr(shutdown_metric, "_gauge", lambda: gauge)
    monkeypatch.setattr(shutdown_metric, "is_ray_client", lambda: not tasks)
    shutdown_metric.export_shutdown("kv")
    gauge.set.assert_not_called()
    [(function, arguments)] = tasks
    function(*arguments)
    gauge.set.assert_called_once_with(1, {"group": "kv"})
