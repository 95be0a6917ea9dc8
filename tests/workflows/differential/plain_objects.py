"""rayraft's locks, queues and handles as plain Python."""

import asyncio
import itertools
import queue
from collections import Counter, defaultdict
from types import SimpleNamespace
from typing import Any


class Both:
    """A function that can also be awaited, through ``remote``."""

    def __init__(self, function: Any) -> None:
        self.function = function

    def __get__(self, owner: Any, kind: type) -> Both:
        return Both(self.function.__get__(owner))

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.function(*args, **kwargs)

    async def remote(self, *args: Any, **kwargs: Any) -> Any:
        return await asyncio.to_thread(self.function, *args, **kwargs)


class Handle:
    def __init__(self, instance: Any) -> None:
        self._instance = instance

    def __getattr__(self, name: str) -> Both:
        return Both(getattr(self._instance, name))


class Coordinator:
    def __init__(self) -> None:
        self.tokens = itertools.count(1)
        self.holders: dict[str, list[Held]] = defaultdict(list)
        self.jobs: dict[str, list[SimpleNamespace]] = defaultdict(list)
        self.removed: list[tuple[Queue, Any]] = []  # what the run has got since its last ``continue_as_new``

    def return_removed_jobs(self) -> None:
        for source, value in self.removed:
            source.put(value)

    def block(self, place: str) -> None:
        """Stand in for `Rival.block`. Nothing waits here, so the rival gives way at once."""
        if place.startswith("queue/"):
            Queue(self, place.removeprefix("queue/")).put("late")

    def leftovers(self) -> dict[str, Any]:
        """Return what `take_leftovers` must find. The end of a run frees its locks and requeues its jobs."""
        return {
            f"queue/{name}": dict(Counter("failed" if job.state == "failed" else "size" for job in jobs))
            for name, jobs in self.jobs.items()
            if jobs
        }


class Held:
    def __init__(self, holders: list[Held], token: int) -> None:
        self._holders, self.token = holders, token
        holders.append(self)

    def release(self) -> None:
        self._holders.remove(self)

    def __enter__(self) -> Held:
        return self

    def __exit__(self, *error: object) -> None:
        self.release()


class Semaphore:
    def __init__(self, coordinator: Coordinator, name: str, value: int = 1) -> None:
        self._tokens, self._holders, self._size = coordinator.tokens, coordinator.holders[name], value

    @Both
    def acquire(self, timeout: float | None = None) -> Held | None:
        return Held(self._holders, next(self._tokens)) if len(self._holders) < self._size else None

    @Both
    def holders(self) -> list[Held]:
        return [*self._holders]


class Lock(Semaphore):
    @Both
    def locked(self) -> bool:
        return bool(self._holders)

    def __enter__(self) -> Any:
        return self.acquire()

    def __exit__(self, *error: object) -> None:
        self._holders.clear()

    async def __aenter__(self) -> Any:
        while (held := self.acquire()) is None:
            await asyncio.sleep(0.001)
        return held

    async def __aexit__(self, *error: object) -> None:
        self.__exit__()


class Job:
    def __init__(self, jobs: list[SimpleNamespace], stored: SimpleNamespace, attempts: int | None) -> None:
        stored.state, stored.attempt = "taken", stored.attempt + 1
        self._jobs, self._stored, self._attempts = jobs, stored, attempts
        self.value, self.attempt = stored.value, stored.attempt

    @Both
    def done(self) -> bool:
        self._jobs.remove(self._stored)
        return True

    def requeue(self) -> None:
        self.done()
        self._stored.state = "queued"
        self._jobs.append(self._stored)

    def __enter__(self) -> Job:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None:
            self.done()
        else:
            self._stored.state = "failed" if self.attempt == self._attempts else "queued"

    async def __aenter__(self) -> Job:
        return self

    async def __aexit__(self, *error: Any) -> None:
        self.__exit__(*error)


class Queue:
    def __init__(self, coordinator: Coordinator, name: str, attempts: int | None = None) -> None:
        self._jobs, self._attempts = coordinator.jobs[name], attempts
        self._removed = coordinator.removed

    @Both
    def put(self, item: Any) -> bool:
        self._jobs.append(SimpleNamespace(value=item, attempt=0, state="queued"))
        return True

    @Both
    def put_many(self, items: list[Any]) -> int:
        return sum(map(self.put, items))

    @Both
    def take(self, timeout: float | None = None) -> Job:
        for each in self._jobs:
            if each.state == "queued":
                return Job(self._jobs, each, self._attempts)
        raise queue.Empty

    @Both
    def get(self) -> Any:
        with self.take() as job:
            self._removed.append((self, job.value))
            return job.value

    @Both
    def qsize(self) -> int:
        return sum(each.state == "queued" for each in self._jobs)

    @Both
    def taken(self) -> int:
        return sum(each.state == "taken" for each in self._jobs)
