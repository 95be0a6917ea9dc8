"""Only the threads that run actor methods poll Ray for `ray.cancel`."""

import _thread
import threading
from queue import SimpleQueue
from types import SimpleNamespace

import pytest
import ray

from rayraft.ray.client.exit_hooks import raise_if_cancelled


def test_threads_created_with_the_threading_module_do_not_poll_for_ray_cancellation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    context = SimpleNamespace(is_canceled=lambda: False, get_task_id=lambda: "task")
    monkeypatch.setattr(ray, "get_runtime_context", lambda: context)
    keeps_polling: SimpleQueue[bool] = SimpleQueue()

    def check() -> None:
        keeps_polling.put(raise_if_cancelled())

    assert raise_if_cancelled()
    _thread.start_new_thread(check, ())  # like Ray's threads, it is unknown to `threading`
    assert keeps_polling.get(timeout=60)
    threading.Thread(target=check).start()
    assert not keeps_polling.get(timeout=60)
