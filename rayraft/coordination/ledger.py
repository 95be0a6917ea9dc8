"""`rayraft.Progress`: a batch job that goes on where it was."""

from __future__ import annotations

import logging
from collections.abc import Hashable, Iterable
from hashlib import blake2b
from typing import Any

from msgspec import msgpack

from rayraft.client.handle import Handle
from rayraft.client.waiting import Calling, Steps, both
from rayraft.coordination.tasks import Task, Tasks
from rayraft.machine.digest import digest_of

log = logging.getLogger("rayraft")
PLANNED = 10_000  # parts in one command


class Part(Task):
    """A part of a batch job that this process works on. Do its work in a ``with`` block.

    The part is done, for good, when the block has ended. It is free again when the block raises an exception, when the
    process ends, and when nobody refers to the part any more. If it has failed several times, it rests for a while.

    Attributes:
        key: What it is called in the list of items.
        attempt: How often it was begun, this time included.
        lost: A `threading.Event` that is set when its ``ttl`` is over, so that somebody else may work on it.
    """

    __slots__ = ("key",)

    def __init__(self, source: Progress, ticket: str, asked: float, key: Hashable, attempt: int) -> None:
        super().__init__(source, ticket, asked, attempt)
        self.key: Any = key

    def __repr__(self) -> str:
        return f"<rayraft Part {self.key!r}, attempt {self.attempt}>"


class Progress(Tasks[Part]):
    """A ledger of a batch job: what is done stays done, over every crash and restart.

    ```python
    work = rayraft.Progress(coord, "embed-v3", items=files)
    for part in work:
        with part:
            embed(part.key)
    ```

    Run the loop in as many tasks as you like: each part goes to one of them. The loop ends when all parts are done. As
    long as others still work on the last ones, it waits, because these may fail. ``async for`` works as well.
    """

    kind, command, _task = "progress", "work", Part

    def __init__(
        self,
        coordinator: Handle,
        name: str,
        items: Iterable[Hashable] = (),
        *,
        ttl: float | None = None,
        attempts: int | None = None,
    ) -> None:
        """Make no request yet.

        Args:
            coordinator: The handle of a `rayraft.Coordinator`.
            name: The name of the batch job.
            items: Its parts: names, numbers or anything else that a dictionary takes as a key. This program gets no
                others. Without ``items`` it gets those that others have given.
            ttl: After how many seconds a part is free again, unless its worker calls `Part.renew`: for workers that may
                hang.
            attempts: After how many failures a part that was taken here is set aside for good (`failed`), as with
                `Queue`. Without a limit the loop ends when the others are done and the part has failed 8 times. It is
                tried again when the program is started again.
        """
        super().__init__(coordinator, name, ttl, attempts)
        # An empty list means that nothing is to be done; an empty tuple is the default, as in a release.
        self._new = None if isinstance(items, tuple) and not items else [*dict.fromkeys(items)]
        self._items = None if self._new is None else _name_of(self._new)

    def __getstate__(self) -> dict[str, Any]:
        if self._new is not None:
            self.plan()
        return super().__getstate__()

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__({"_items": None, **state, "_new": None})

    @both
    def plan(self, items: Iterable[Hashable] = ()) -> Steps[None]:
        """Add parts, those that `Progress` was made with first. A loop does this when it begins."""
        if self._new is not None:
            of: tuple[Any, ...] = (self._items, len(self._new)) if self.knows_failures else ()
            for start in range(0, max(1, len(self._new)), PLANNED):
                yield Calling(self._coordinator.plan, self._place, self._new[start : start + PLANNED], *of)
            self._new = None
        more = [*items]
        of = (self._items,) if self.knows_failures and self._items else ()
        for start in range(0, len(more), PLANNED):
            yield Calling(self._coordinator.plan, self._place, more[start : start + PLANNED], *of)

    def _arguments(self, wait: bool, *finished: str) -> tuple[Any, ...]:
        return self._ttl, [*finished], *((wait, self._attempts, self._items) if self.knows_failures else ())

    def _next(self, limit: float | None) -> Steps[Part | None]:
        if self._new is not None:
            yield from self.plan.steps()
        return (yield from super()._next(limit))

    def _next_in_a_loop(self) -> Steps[Part | None]:
        part = yield from self._next(None)
        if part is None and self.knows_failures:
            found = yield Calling(self._coordinator.failed, self._place, 4)
            if left := [repr(each[0]) for each in found.get(self._place, ())]:
                names = ", ".join([*left[:3], "others"][: len(left)])
                log.warning(
                    "the loop over %r ends without %s: failed() says why, retry() tries again", self.name, names
                )
        return part

    @both
    def take(self) -> Steps[Part | None]:
        """Return a part to work on, or None if all are done."""
        return (yield from self._next(None))

    @both
    def counts(self) -> Steps[dict[str, int]]:
        """Return how many parts are ``todo``, ``doing`` and ``done``, and how many have ``failed`` for good, if any."""
        if self._new is not None:
            yield from self.plan.steps()
        found = yield from self._summary()
        if self.knows_failures:  # then it also knows lists, and only this one counts
            found = yield Calling(self._coordinator.counts, self._place, self._items)
        counts = {state: found.get(state, 0) for state in ("todo", "doing", "done")}
        return {**counts, "failed": found["failed"]} if "failed" in found else counts

    @both
    def retry(self, *ids: Any) -> Steps[int]:
        """Have these parts done anew, also if they are done; without any, all that have failed. Return how many."""
        self._need("retry()")
        return (yield Calling(self._coordinator.retry, self._place, ids, self._items))  # type: ignore[no-any-return]

    @both
    def forget(self) -> Steps[bool]:
        """Forget what was done, so that all begins anew. Return False if somebody works on a part."""
        forgotten: bool = yield Calling(self._coordinator.forget, self._place)
        return forgotten


def _name_of(items: list[Hashable]) -> str:
    """Return a name for a list: the same in all programs that have the same one."""
    try:
        return blake2b(msgpack.encode(items), digest_size=8).hexdigest()
    except Exception:  # it has other things than text and numbers
        return digest_of(items).hex()[:16]
