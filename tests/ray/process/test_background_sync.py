"""The end of a background sync wakes the event loop, which would otherwise sleep until its next timer."""

import threading
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue
from tempfile import TemporaryDirectory

import pytest

from rayraft.links.hub import Hub
from rayraft.replica.log_sync import FORCE_BACKGROUND_ENV_VAR
from rayraft.storage.log.rocks_store import SyncThread
from tests.ray.loops import WAIT_TIMEOUT, Loops


def test_sync_thread_wakes_the_event_loop() -> None:
    wakers: set[threading.Thread] = set()
    sync_threads: SimpleQueue[threading.Thread] = SimpleQueue()
    wake, run = Hub.wake, SyncThread._run

    def record_waker(hub: Hub) -> None:
        wakers.add(threading.current_thread())
        wake(hub)

    def record_sync(thread: SyncThread) -> None:
        run(thread)
        sync_threads.put(threading.current_thread())

    with pytest.MonkeyPatch.context() as patch, TemporaryDirectory() as directory:
        patch.setenv(FORCE_BACKGROUND_ENV_VAR, "1")
        patch.setattr(Hub, "wake", record_waker)
        patch.setattr(SyncThread, "_run", record_sync)
        with closing(Loops(Path(directory))) as loops:
            loops.put("k", "v")
            assert sync_threads.get(timeout=WAIT_TIMEOUT) in wakers
