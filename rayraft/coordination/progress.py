"""`rayraft.Progress`: checkpoints a batch job so that it resumes where it stopped."""

import logging
from collections.abc import Hashable, Iterable
from hashlib import blake2b
from itertools import batched
from typing import Any

from msgspec import msgpack

from rayraft.client.handle import Handle
from rayraft.client.interception import ObjectCall, intercepted, recorded
from rayraft.client.waiting import LazyCall, WaitGenerator, sync_and_async, wait
from rayraft.coordination.coordinator_check import check_coordinator
from rayraft.coordination.payloads import list_failures
from rayraft.coordination.tasks import Task, TaskSource
from rayraft.coordination.workflow_scope import current_recorder, is_next_step_recorded
from rayraft.errors import PartsFailed
from rayraft.machine.coordination.ledgers import PATIENCE
from rayraft.machine.hashing.digest import digest_of
from rayraft.util.parameters import Duration

log = logging.getLogger("rayraft")
ADD_PARTS_BATCH_SIZE = 10_000  # parts per command


class Part(Task):
    """A part of a batch job that this process is working on. Do the work in a ``with`` block.

    The part is permanently done when the block exits normally. It becomes available again if the block raises an
    exception or the process exits. A part that fails repeatedly is retried with exponential backoff. Dropping this
    object does not return the part: call `requeue` to leave it to another worker.

    Attributes:
        key: The part's entry in the list of items.
        attempt: The number of times the part has been started, including this one.
        lost: A `threading.Event` that is set when the ``ttl`` expires and another worker may take the part.
    """

    __slots__ = ("key",)

    def __init__(self, source: Progress, ticket: str, requested_at: float, key: Hashable, attempt: int) -> None:
        super().__init__(source, ticket, requested_at, attempt)
        self.key: Any = key

    def __repr__(self) -> str:
        return f"<rayraft Part {self.key!r}, attempt {self.attempt}>"


class Progress(TaskSource[Part]):
    """Tracks a batch job. Completed parts stay completed across crashes and restarts.

    ```python
    work = rayraft.Progress(coord, "embed-v3", items=files)
    for part in work:
        with part:
            embed(part.key)
    ```

    Run the loop in any number of tasks: each part goes to one of them. The loop ends when all parts are done. It waits
    while other workers process the last parts, because those parts may still fail. ``async for`` is also supported.
    """

    kind, command, _task = "progress", "work", Part

    def __init__(
        self,
        coordinator: Handle,
        name: str,
        items: Iterable[Hashable] = (),
        *,
        ttl: Duration | None = None,
        attempts: int | None = None,
    ) -> None:
        """Create a reference to a batch job without contacting the coordinator.

        Args:
            coordinator: The handle of a `rayraft.Coordinator`.
            name: The name of the batch job.
            items: The parts of the job: names, numbers or any other hashable values. This object hands out only these
                parts. Without ``items``, it hands out the parts that other clients have added. A part's class name is
                part of its identity, so renaming or moving the class, even out of ``__main__``, repeats finished
                parts. For dataclasses and enums, `rayraft.renamed_from` prevents that.
            ttl: Seconds after which a part becomes available again, unless its worker calls `Part.renew`. Use this if
                workers may hang.
            attempts: The number of failures after which a part taken through this object is dead-lettered (see
                `failed`), as in `Queue`. Without a limit, the loop raises PartsFailed once the other parts are done and
                the part has failed 8 times. The part is retried when the application restarts.
        """
        super().__init__(coordinator, name, ttl, attempts)
        # An empty list means that there is no work. An empty tuple is the default, for compatibility.
        self._new = None if isinstance(items, tuple) and not items else [*dict.fromkeys(items)]
        self._items = None if self._new is None else _items_hash(self._new)

    def __getstate__(self) -> dict[str, Any]:
        if self._new is not None and not is_next_step_recorded():  # if it is, an earlier execution has planned here
            wait(self.plan.generator())  # not recorded, because a replay pickles less
        self._mark_planned()
        return super().__getstate__()

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__({"_items": None, **state, "_new": None})

    def _mark_planned(self, items: object = ()) -> None:
        self._new = None

    @recorded(on_success=_mark_planned)
    @sync_and_async
    def plan(self, items: Iterable[Hashable] = ()) -> WaitGenerator[None]:
        """Add parts, starting with those passed to the constructor. A loop calls this when it starts."""
        check_coordinator(self._coordinator)
        if self._new is not None:
            for batch in [*batched(self._new, ADD_PARTS_BATCH_SIZE, strict=False)] or [()]:  # an empty list counts too
                keys = self._sealed("plan", batch)
                yield LazyCall(self._coordinator.plan, self._place, keys, self._items, len(self._new))
            self._new = None
        for batch in batched(self._sealed("plan", items), ADD_PARTS_BATCH_SIZE, strict=False):
            yield LazyCall(self._coordinator.plan, self._place, [*batch], self._items)

    def _take_command_arguments(self, wait: bool, *finished: str) -> tuple[Any, ...]:
        return self._ttl, [*finished], wait, self._attempts, self._items

    def _prepare(self) -> WaitGenerator[None]:
        if self._new is not None:
            yield from self.plan.generator()

    def _next_part(self) -> WaitGenerator[Part | None]:
        """Return None only if every part is done or dead-lettered."""
        recorder = current_recorder()
        if recorder is not None and not recorder.rules.raises_failed_parts:
            return (yield from self._next_task(None))
        while (part := (yield from self._next_task(None))) is None:
            todo, error = yield from intercepted(ObjectCall(f"{self._place}.remaining", self._remaining, is_query=True))
            if not todo:
                break
            if error is not None:
                raise PartsFailed(
                    f"the batch job {self.name!r} is unfinished, because {todo} of its parts failed "
                    f"{PATIENCE} times or more. Finished parts are kept. Fix the cause, call retry() and run it again. "
                    "To go on without the failed parts, cancel() them or pass attempts=. failed() lists errors such "
                    f"as:\n{error}"
                )
        return part

    def _remaining(self) -> WaitGenerator[tuple[int, str | None]]:
        """Return the number of parts to do, and the error of a part that is waiting out a backoff."""
        counts = yield LazyCall(self._coordinator.counts, self._place, self._items)
        if not counts.get("todo"):
            return 0, None
        failures = yield from self.failed.generator()
        errors = [each.error for each in failures if each.backoff is not None]
        return counts["todo"], errors[-1] if errors else None

    def _next_for_iteration(self) -> WaitGenerator[Part | None]:
        part = yield from self._next_part()
        if part is None:
            failures = yield from list_failures(self._coordinator, self._place, 4)
            if failed_keys := [repr(each[0]) for each in failures.get(self._place, ())]:
                names = ", ".join([*failed_keys[:3], "others"][: len(failed_keys)])
                log.warning(
                    "the loop over %r ended without completing %s: failed() shows the errors, and retry() tries again",
                    self.name,
                    names,
                )
        return part

    @sync_and_async
    def take(self) -> WaitGenerator[Part | None]:
        """Return a part to work on, or None if all are done or dead-lettered. Raise PartsFailed as the loop does."""
        return (yield from self._next_part())

    @recorded(query=True, on_success=_mark_planned)
    @sync_and_async
    def counts(self) -> WaitGenerator[dict[str, int]]:
        """Return the number of parts that are ``todo``, ``doing``, ``done`` and, if any, permanently ``failed``."""
        if self._new is not None:
            yield from self.plan.generator()
        group = yield from self._flushed_handle()
        summary = yield LazyCall(group.counts, self._place, self._items)  # only this object's list of items counts
        counts = {state: summary.get(state, 0) for state in ("todo", "doing", "done")}
        return {**counts, "failed": summary["failed"]} if "failed" in summary else counts

    @recorded()
    @sync_and_async
    def retry(self, *ids: Any) -> WaitGenerator[int]:
        """Redo the given parts, even if they are done, or by default all failed parts. Return how many."""
        group = check_coordinator(self._coordinator)
        return (yield LazyCall(group.retry, self._place, self._sealed("retry", ids), self._items))  # type: ignore[no-any-return]

    @recorded()
    @sync_and_async
    def forget(self) -> WaitGenerator[bool]:
        """Discard all progress so that the job starts over. Return False if a part is being worked on."""
        forgotten: bool = yield LazyCall(self._coordinator.forget, self._place)
        return forgotten


def _items_hash(items: list[Hashable]) -> str:
    """Return an identifier for a list of items. Equal lists get the same identifier in every process."""
    try:
        return blake2b(msgpack.encode(items), digest_size=8).hexdigest()
    except Exception:  # the list contains values other than strings and numbers
        return digest_of(items).hex()[:16]
