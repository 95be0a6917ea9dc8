"""The installed Ray has the private API that rayraft uses."""

import logging
import os
from pathlib import Path

import pytest
import ray

from rayraft.ray import private

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("ray_cluster")]


def test_driver_gets_an_answer_from_each_private_api(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.DEBUG, "rayraft"):
        assert private.call_kv_store("put", b"key", b"value", namespace="test") is False  # it did not exist
        assert private.call_kv_store("get", b"key", namespace="test") == b"value"
        assert private.call_kv_store("list", b"", namespace="test") == [b"key"]
        private.call_kv_store("del", b"key", namespace="test")
        assert private.call_kv_store("exists", "gcs://missing.zip") is False
        assert private.drain_deadlines_ms(60.0) == {}
        assert private.read_autoscaler(60.0) in (None, (0, {}))
        assert private.own_ray_processes()
        assert private.uses_default_connection()
        assert private.client_disconnect_module().disconnect
        assert not any((private.is_ray_worker(), private.is_ray_client(), private.has_other_connections()))
        assert not private.has_custom_serializer(Path)
        assert isinstance(private.driver_import_path(), list)
        assert not private.was_killed_by_memory_monitor(ray.WorkerID.from_random().hex())
        assert private.driver_pid() == os.getpid()
    assert not [record.getMessage() for record in caplog.records if record.module == "private"]


def test_worker_runs_the_after_task_hook_before_returning_the_result(tmp_path: Path) -> None:
    def task() -> bool:
        private.call_around_tasks(lambda _: None, lambda _: (tmp_path / "called").touch())
        return private.is_ray_worker()

    assert ray.get(ray.remote(max_calls=1)(task).remote())
    assert (tmp_path / "called").exists()
