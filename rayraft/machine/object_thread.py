"""The one thread on which a node builds, loads, calls and saves its object.

An object may be bound to the thread that created it, as a SQLite connection or a `threading.local` is.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue

from rayraft.util.locks import new_lock

type Jobs = SimpleQueue[Callable[[], object] | None]  # see `stop_serving` for None


class ObjectThread:
    """Runs the work of other threads, one piece at a time. Unlike an executor, it never delays the process's exit."""

    def __init__(self, name: str) -> None:
        self._jobs: Jobs = SimpleQueue()
        self._caller_lock = new_lock()  # held while a caller's work is running, so none queues behind the last work
        self._jobs_lock = new_lock()
        self._is_finishing = False
        self._thread = threading.Thread(target=serve, args=(self._jobs,), name=name, daemon=True)
        self._thread.start()
        self.ident = self._thread.ident or 0

    def run[Result](self, work: Callable[[], Result]) -> Result:
        """Return ``work()``. After `finish`, it runs on the caller's thread."""
        if threading.current_thread() is self._thread:
            return work()
        outcome: Future[Result] = Future()
        with self._caller_lock:
            if self._offer(partial(settle, outcome, work), is_last=False):
                return outcome.result()
        return work()

    def finish(self, work: Callable[[], object] = lambda: None) -> None:
        """End the thread after ``work``, such as an event loop, without waiting. Only the first call counts."""
        self._offer(work, is_last=True)

    def _offer(self, job: Callable[[], object], *, is_last: bool) -> bool:
        with self._jobs_lock:
            if self._is_finishing:
                return False
            self._is_finishing = is_last
            self._jobs.put(job)
            if is_last:
                stop_serving(self._jobs)
        return True

    def join(self) -> None:
        self._thread.join()


def serve(jobs: Jobs) -> None:
    while (job := jobs.get()) is not None:
        job()
        del job  # it may hold a large state


def stop_serving(jobs: Jobs) -> None:
    """Make `serve` return once it has run the jobs that are queued now."""
    jobs.put(None)


def settle[Result](outcome: Future[Result], work: Callable[[], Result]) -> None:
    try:
        outcome.set_result(work())
    except BaseException as error:  # user code may raise anything
        outcome.set_exception(error)
