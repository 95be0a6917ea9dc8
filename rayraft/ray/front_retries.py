"""Ray's retries of a call through `as_actor`: which of them run the command again, and when they end."""

from __future__ import annotations

import threading
from dataclasses import dataclass

from rayraft.errors import RayraftError

# The actor has no limit on retries, so that calls survive its restarts. Ray applies the same limit to
# ``retry_exceptions``, so a call stops once it has failed both this many times and for this long.
MAX_FAILURES = 30
MAX_FAILING_SECONDS = 30.0
MAX_TASKS = 20_000


@dataclass(slots=True)
class _Failures:
    first_at: float
    count: int = 0
    raised_count: int = 0  # the attempts in which the method itself raised


class Retries:
    """The recent tasks that have failed. Ray keeps a task's ID when it retries the task. Thread-safe.

    1. A task gets a new idempotency key only after its method has raised under the previous one. So a task that is
       forgotten, as in a restart, passes through its stored exceptions again, and still succeeds at most once.
    2. At most `MAX_TASKS` are remembered.
    """

    def __init__(self) -> None:
        self._by_task: dict[str, _Failures] = {}  # the latest failure last
        self._lock = threading.Lock()

    def key(self, task_id: str) -> str:
        """Return the idempotency key for the task's current attempt."""
        failures = self._by_task.get(task_id)
        if failures is None or not failures.raised_count:
            return task_id
        return f"{task_id}/{failures.raised_count}"

    def record_failure(self, task_id: str, error: BaseException, now: float) -> bool:
        """Record that an attempt has failed, and return whether Ray may retry the task."""
        with self._lock:
            failures = self._by_task.pop(task_id, None) or _Failures(now)
            failures.count += 1
            if not isinstance(error, RayraftError):  # after one of those, the command may have succeeded
                failures.raised_count += 1
            self._by_task[task_id] = failures
            if len(self._by_task) > MAX_TASKS:
                del self._by_task[next(iter(self._by_task))]
        return failures.count < MAX_FAILURES or now - failures.first_at < MAX_FAILING_SECONDS

    def check_invariants(self) -> None:
        assert all(each.raised_count <= each.count for each in self._by_task.values()), "1: keys follow failures"
        assert len(self._by_task) <= MAX_TASKS, "2: the memory is bounded"
