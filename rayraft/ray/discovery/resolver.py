"""Keep a node's actor handle current. A node that changes machines gets a new actor with the same name."""

import logging
import threading
import time
from collections.abc import Callable
from typing import Any

from rayraft.util.backoff import Backoff
from rayraft.util.locks import new_lock

log = logging.getLogger("rayraft")
INITIAL_BACKOFF, MAX_BACKOFF = 0.1, 5.0  # seconds between lookups while calls keep failing


class ActorResolver:
    """The last known handle of one actor. Thread-safe.

    1. Lookups run in the background, one at a time. The old handle stays in use meanwhile, because the Ray head may be
       down.
    """

    def __init__(self, find: Callable[[], Any], on_change: Callable[[], None], handle: Any = None) -> None:
        """``find`` looks up the actor or raises. ``on_change`` is called after `handle` changes."""
        self.handle = handle
        self._find, self._on_change = find, on_change
        self._lock = new_lock()
        self._lookup_running = self._lookup_requested = False
        self._backoff = Backoff(INITIAL_BACKOFF, MAX_BACKOFF)

    def update(self, handle: Any) -> None:
        """Use ``handle`` from now on."""
        previous, self.handle = self.handle, handle
        if previous != handle:
            self._on_change()

    def on_call_failed(self) -> None:
        """Look up the actor after a failed call, with exponential backoff."""
        now = time.monotonic()
        if now < self._backoff.retry_at:
            return
        if now > self._backoff.retry_at + MAX_BACKOFF:  # a new series of failures
            self._backoff.reset()
        self._backoff.postpone(now)
        self._request_lookup()

    def refresh(self) -> None:
        """Look up the actor immediately, because it is known to have a new process."""
        self._backoff = Backoff(INITIAL_BACKOFF, MAX_BACKOFF)
        self._request_lookup()

    def _request_lookup(self) -> None:
        with self._lock:
            self._lookup_requested = True
            if not self._lookup_running:
                try:
                    threading.Thread(target=self._run, name="rayraft-resolve", daemon=True).start()
                except RuntimeError:  # cannot start a thread, as at exit; the next failure retries
                    return
                self._lookup_running = True

    def _run(self) -> None:
        while self._take_lookup_request():
            try:
                self.update(self._find())
            except Exception as error:  # the next failed call retries
                log.debug("could not look up an actor: %s", error)

    def _take_lookup_request(self) -> bool:
        with self._lock:
            self._lookup_running, self._lookup_requested = self._lookup_requested, False
            return self._lookup_running
