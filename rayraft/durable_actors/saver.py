"""Turn an actor's state into changes of its keys, and commit them in order."""

import asyncio
import threading
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from rayraft.durable_actors.blocks import Image, split_state
from rayraft.durable_actors.store import ActorStore, Stored
from rayraft.durable_actors.values import Codec
from rayraft.errors import StaleFence


class Saver:
    """A *save* adds changes to ``_pending``, and a *commit* sends all that are there.

    1. One commit is in flight at a time. A change stays pending until the store has confirmed it.
    2. After the store has refused a commit, every wait raises.
    3. Each block of the newest image is in the store, or has a copy in ``_unsent``.
    """

    def __init__(self, store: ActorStore, codec: Codec, stored: Stored) -> None:
        self._store = store
        self._codec = codec
        self.changed = threading.Condition(threading.Lock())  # protects everything below
        self.revision = 0  # counts the changes of the state
        self.saved = 1  # the first commit takes the state over, even if nothing has changed
        self.committed = 0
        self.staging_seconds = 0.0  # how long the last save has kept the actor from running
        self._image = stored.image  # as of the last save
        self._unsent: dict[bytes, bytes] = {}  # blocks by digest
        self._pending: dict[str, bytes | None] = {}  # by key; None deletes it
        self._is_committing = False
        self._fence: StaleFence | None = None
        self._committer = ThreadPoolExecutor(1, "rayraft-durable")  # for coroutines
        self._commit_tasks: dict[asyncio.AbstractEventLoop, asyncio.Task[None]] = {}
        self._confirmer = ThreadPoolExecutor(1, "rayraft-durable-reads")  # so that no read waits for a large commit
        self._next_confirmations: dict[asyncio.AbstractEventLoop, asyncio.Task[None]] = {}

    # --- saving, while the caller holds `changed` ---------------------------------------------------------------------

    def stage_state(self, values: Mapping[str, Any]) -> None:
        began = time.monotonic()
        try:
            state = self._codec.dump_state(values)
            image, new_blocks = split_state(state, self._image)
            if image.root == self._image.root:
                return
            self._codec.check_loads(state)
        finally:
            self.staging_seconds = time.monotonic() - began
        self._unsent = {digest: block for digest, block in self._unsent.items() if digest in image.digests} | new_blocks
        self._image = image
        self.revision += 1
        self.saved += 1

    def stage_keys(self, changes: Mapping[str, bytes | None]) -> None:
        """Add small keys, which take effect together with the newest state."""
        if changes:
            self._pending |= changes
            self.saved += 1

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
                    image = self._image
                    blocks = {**self._unsent}
                    newest = self.saved
            if must_commit:
                self._commit(changes, image, blocks, newest)
        self.raise_if_fenced()

    def _commit(self, changes: dict[str, bytes | None], image: Image, blocks: dict[bytes, bytes], newest: int) -> None:
        try:
            self._store.commit(changes, image, blocks)
        except StaleFence as error:
            self._fence = error
        else:
            with self.changed:
                self.committed = newest
                for key, value in changes.items():
                    if self._pending[key] is value:
                        del self._pending[key]
                self._unsent = {key: block for key, block in self._unsent.items() if blocks.get(key) is not block}
        finally:
            with self.changed:
                self._is_committing = False
                self.changed.notify_all()

    # --- ownership ----------------------------------------------------------------------------------------------------

    def confirm_owner(self) -> None:
        """Raise StaleFence unless the store still has this process's last commit. For a call that commits nothing."""
        self.raise_if_fenced()
        try:
            self._store.ownership.confirm()
        except StaleFence as error:
            self._fence = error
            raise

    async def confirm_owner_async(self) -> None:
        """The coroutines of one event loop share a read, which begins after all of them have asked."""
        loop = asyncio.get_running_loop()
        if loop not in self._next_confirmations:
            self._next_confirmations[loop] = loop.create_task(self._confirm_in_thread(loop))
        await asyncio.shield(self._next_confirmations[loop])

    async def _confirm_in_thread(self, loop: asyncio.AbstractEventLoop) -> None:
        await asyncio.sleep(0)  # lets the calls that have already arrived join
        del self._next_confirmations[loop]
        await loop.run_in_executor(self._confirmer, self.confirm_owner)

    @property
    def is_waiting_for_store(self) -> bool:
        return self._store.ownership.is_waiting

    def raise_if_fenced(self) -> None:
        if self._fence is not None:
            raise StaleFence(str(self._fence))

    def check_invariants(self) -> None:
        with self.changed:
            assert self.committed <= self.saved, "1: only saves are committed"
            has_changes = self._pending or self._unsent
            assert not has_changes or self.committed < self.saved, "1: only unconfirmed changes are pending"
            assert self._unsent.keys() <= self._image.digests, "3: only the newest state is sent"
