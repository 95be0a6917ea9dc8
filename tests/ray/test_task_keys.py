"""`task_key` and keys with a task ID are the same in a retry, and differ between Ray clusters."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import ray

import rayraft
from rayraft.client.idempotency import IdempotencyKey
from rayraft.ray import task_keys


def test_task_key_identifies_one_task_in_one_cluster(start_shared):
    counts = start_shared(rayraft.KeyValue, "task-keys", nodes=1)

    @ray.remote(num_cpus=0, max_retries=1, retry_exceptions=[InterruptedError])
    def count(name):
        task_id = ray.get_runtime_context().get_task_id()
        counts.options(idempotency_key=rayraft.task_key()).increment("by key")
        with ThreadPoolExecutor() as pool:
            pool.submit(lambda: counts.options(idempotency_key=f"{task_id}/1").increment("by ID")).result()
            assert isinstance(pool.submit(rayraft.task_key).exception(), rayraft.BadCall)
            key_with_id = pool.submit(IdempotencyKey.of, task_id).result()
        if counts.increment(name) == 1:
            raise InterruptedError
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(task_keys, "ray_session_name", lambda: "another cluster")
            elsewhere = rayraft.task_key()
        assert elsewhere != rayraft.task_key()
        return key_with_id

    for key in ray.get([count.remote("first"), count.remote("second")]):
        assert key.text.endswith(f" in {ray.get_runtime_context().get_session_name()}")
    assert [counts.get(name) for name in ("first", "second", "by key", "by ID")] == [2, 2, 2, 2]

    @ray.remote(num_cpus=0)
    class Concurrent:
        async def keys(self):
            return {rayraft.task_key(), await asyncio.to_thread(rayraft.task_key)}

    actor = Concurrent.remote()
    [first], [second] = ray.get([actor.keys.remote(), actor.keys.remote()])
    assert first != second
    with pytest.raises(rayraft.BadCall, match="In a driver"):
        rayraft.task_key()


@pytest.mark.parametrize(
    "function", ["ray.util.multiprocessing.pool.PoolActor.run_batch", "__main__.Stage.__ray_call__"]
)
def test_task_of_a_ray_library_gets_no_key(monkeypatch, function):
    monkeypatch.setattr(task_keys, "ray_session_name", lambda: "cluster")
    monkeypatch.setattr(ray, "get_runtime_context", lambda: SimpleNamespace(get_task_function_name=lambda: function))
    with pytest.raises(rayraft.BadCall, match="many units of work"):
        rayraft.task_key()
