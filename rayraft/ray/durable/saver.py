"""Turn an actor's state into changes of its keys, and commit them in order."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from rayraft.errors import BadCall, StaleFence
from rayraft.ray.durable.store import STATE_KEY, ActorStore
from rayraft.ray.durable.values import Codec

log = logging.getLogger("rayraft")
LARGE_STATE_BYTES = 1 << 20
MAX_STATE_BYTES = 256 << 20  # the limit of one call to the store
_LARGE_STATE_ADVICE = (
    "Save fewer attributes, or keep the large data in a replicated object (rayraft.start), whose commands store only "
    "the change"
)


class Saver:
    """A *save* adds changes to ``_pending``, and a *commit* sends all that are there.

    1. One commit is in flight at a time. A change stays pending until the store has confirmed it.
    2. After the store has refused a commit, every wait raises.
    """

    def __init__(self, store: ActorStore, codec: Codec, state: bytes) -> None:
        self._store = store
        self._codec = codec
        self.changed = threading.Condition(threading.Lock())  # protects everything below
        self.revision = 0  # counts the changes of the state
        self.saved = 0
        self.committed = 0
        self._state = state  # as of the last save
        self._pending: dict[str, bytes | None] = {}  # by key; None deletes it
        self._is_committing = False
        self._fence: StaleFence | None = None
        self._has_warned_of_size = False
        self._committer = ThreadPoolExecutor(1, "rayraft-durable")  # for coroutines
        self._commit_tasks: dict[asyncio.AbstractEventLoop, asyncio.Task[None]] = {}

    # --- saving, while the caller holds `changed` ---------------------------------------------------------------------

    def stage_state(self, values: Mapping[str, Any]) -> None:
        state = self._codec.dump_state(values).stream
        if len(state) > LARGE_STATE_BYTES:
            self._check_size(len(state))
        if state != self._state:
            self._state = state
            self.revision += 1
            self.stage_keys({STATE_KEY: state})

    def stage_keys(self, changes: Mapping[str, bytes | None]) -> None:
        """Add small keys, which take effect together with the newest state."""
        if changes:
            self._pending |= changes
            self.saved += 1

    def _check_size(self, size: int) -> None:
        if size > MAX_STATE_BYTES:
            raise BadCall(
                f"{self._store} would have {size / (1 << 20):.0f} MiB, and the limit is {MAX_STATE_BYTES >> 20} MiB. "
                f"Nothing was saved, and calls fail until the state is smaller. {_LARGE_STATE_ADVICE}"
            )
        if not self._has_warned_of_size:
            self._has_warned_of_size = True
            text = "%s has %.1f MiB, and every call pickles all of it, so calls are getting slow. %s"
            log.warning(text, self._store, size / (1 << 20), _LARGE_STATE_ADVICE)

    # --- committing ---------------------------------------------------------------------------------------------------

    async def commit_up_to_async(self, save: int) -> None:
        while save > self.committed:
            await asyncio.shield(self._shared_commit())
        self.raise_if_fenced()

    def _shared_commit(self) -> asyncio.Task[None]:
        """Return the commit that the coroutines of this event loop wait for. Each concurrency group has a loop."""
        loop = asyncio.get_running_loop()
        task = self._commit_tasks.get(loop)
        if task is None or task.done():
            task = self._commit_tasks[loop] = loop.create_task(self._commit_in_thread())
        return task

    async def _commit_in_thread(self) -> None:
        await asyncio.sleep(0)  # lets the calls that have already arrived join
        await asyncio.get_running_loop().run_in_executor(self._committer, lambda: self.commit_up_to(self.saved))

    def commit_up_to(self, save: int) -> None:
        """Wait for a commit that includes this save. The first thread that finds none in flight sends one for all."""
        if save > self.committed:
            with self.changed:
                self.changed.wait_for(lambda: save <= self.committed or not self._is_committing)
                must_commit = save > self.committed and self._fence is None
                if must_commit:
                    self._is_committing = True
                    changes = {**self._pending}
                    newest = self.saved
            if must_commit:
                self._commit(changes, newest)
        self.raise_if_fenced()

    def _commit(self, changes: dict[str, bytes | None], newest: int) -> None:
        try:
            self._store.commit(changes)
        except StaleFence as error:
            self._fence = error
        else:
            with self.changed:
                self.committed = newest
                for key, value in changes.items():
                    if self._pending[key] is value:
                        del self._pending[key]
        finally:
            with self.changed:
                self._is_committing = False
                self.changed.notify_all()

    def raise_if_fenced(self) -> None:
        if self._fence is not None:
            raise StaleFence(str(self._fence))

    def check_invariants(self) -> None:
        with self.changed:
            assert self.committed <= self.saved, "1: only saves are committed"
            assert bool(self._pending) == (self.committed < self.saved), "1: unconfirmed changes are pending"
            assert self._pending.get(STATE_KEY, self._state) == self._state, "1: the newest state is the one to send"
