"""A gateway's connections to the groups. They are a cache: all clients share them, and any call recreates them."""

import logging
import threading
import time
from collections.abc import Callable, Collection
from queue import SimpleQueue
from typing import Protocol

from rayraft.client.endpoints import Endpoints
from rayraft.errors import NoSuchGroup, Overloaded, RayraftError
from rayraft.gateway.protocol import Description, Target
from rayraft.util.locks import new_lock

log = logging.getLogger("rayraft")
LOOKUP_THREADS = 8
MAX_QUEUED_LOOKUPS = 10_000  # reached only while the Ray head is down, because Ray waits for it forever
MAX_CALLS_AWAITING_LOOKUP = 1_000  # per group
LOOKUP_RETRY_SECONDS = 0.5
IDLE_SECONDS = 600.0  # after this long without a call, the connections to a group are closed
_TOO_MANY_LOOKUPS = "the gateway is still waiting for earlier lookups. Check that the Ray head is up"


class GroupDirectory(Protocol):
    """The groups behind a gateway. Methods may block, and raise a RayraftError that is passed on to the client."""

    def names(self) -> Collection[str]:
        """Return the names of the running objects."""
        ...

    def describe(self, target: Target) -> Description: ...

    def open(self, target: Target) -> Endpoints: ...

    def status(self, target: Target, timeout_s: float) -> bytes: ...

    def ensure_workers(self, target: Target, modules: str | None) -> str: ...


class Upstream:
    """One group. The lock of `Upstreams` protects every change.

    1. ``endpoints`` is set at most once. Calls wait in ``waiting`` only until then, and only during a lookup.
    """

    def __init__(self) -> None:
        self.endpoints: Endpoints | None = None
        self.error: RayraftError | None = None  # why the last lookup failed
        self.waiting: list[Callable[[Endpoints | RayraftError], None]] = []
        self.looked_up_at = -LOOKUP_RETRY_SECONDS
        self.was_used, self.used_at = True, 0.0

    def check(self) -> None:
        assert self.endpoints is None or not self.waiting


class Upstreams:
    """Finds the groups that calls name. No method blocks, because the directory is called on other threads."""

    def __init__(self, directory: GroupDirectory, exposed: Collection[str] | None) -> None:
        """``exposed`` names the objects that clients may use. None allows all."""
        self.directory, self._exposed = directory, exposed
        self.by_target: dict[bytes, Upstream] = {}
        self._describing: dict[Target, list[Callable[[object], None]]] = {}  # the callers of each queued lookup
        self._lock = new_lock()
        self._lookups: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        for _ in range(LOOKUP_THREADS):  # an executor would keep the process alive while Ray blocks
            threading.Thread(target=self._run, name="rayraft-gateway-lookup", daemon=True).start()

    def _run(self) -> None:
        while (work := self._lookups.get()) is not None:
            work()

    def look_up(self, target: Target, function: Callable[[Target], object], done: Callable[..., None]) -> None:
        """Call ``function`` on another thread if the target is exposed, and pass its result or error to ``done``."""
        if self._lookups.qsize() >= MAX_QUEUED_LOOKUPS:
            done(Overloaded(_TOO_MANY_LOOKUPS))
        else:
            self._lookups.put(lambda: done(self._outcome(target, function)))

    def describe(self, target: Target, done: Callable[[object], None]) -> None:
        """Pass the target's `Description` or an error to ``done``.

        Every `connect` asks for one, and it takes several Ray calls, so callers share a lookup. They join only one that
        has not begun, and so never get an answer that predates their request.
        """
        with self._lock:
            waiting = self._describing.get(target, [])
            if len(waiting) + self._lookups.qsize() < MAX_QUEUED_LOOKUPS:
                if not waiting:
                    self._describing[target] = waiting
                    self._lookups.put(lambda: self._describe_for_all(target))
                waiting.append(done)
                return
        done(Overloaded(_TOO_MANY_LOOKUPS))

    def _describe_for_all(self, target: Target) -> None:
        with self._lock:
            waiting = self._describing.pop(target)
        outcome = self._outcome(target, self.directory.describe)
        for done in waiting:
            done(outcome)

    def _outcome(self, target: Target, function: Callable[[Target], object]) -> object:
        try:
            try:
                if self._is_exposed(target.group):
                    return function(target)
            except NoSuchGroup as error:
                if type(error) is not NoSuchGroup:
                    raise
            return self._no_such_group(target)  # the same for a hidden group, whose name no message may reveal
        except RayraftError as error:
            return error
        except Exception as error:
            log.warning("the gateway could not look up %r", target.group, exc_info=True)
            return RayraftError(f"the gateway could not look up {target.group!r}: {error!r}")

    def _is_exposed(self, group: str) -> bool:
        return self._exposed is None or group.partition("#")[0] in self._exposed

    def _no_such_group(self, target: Target) -> NoSuchGroup:
        served = ", ".join(sorted(filter(self._is_exposed, self.directory.names()))) or "none"
        return NoSuchGroup(
            f"the gateway serves no group {target.group!r} (it serves: {served}). Start the group on the gateway's Ray "
            "cluster, or add it to the gateway's --groups"
        )

    def with_endpoints(self, key: bytes, done: Callable[[Endpoints | RayraftError], None]) -> None:
        """Pass the endpoints of an encoded `Target` to ``done``, now or after a lookup. Raise ValueError."""
        target = Target.decode(key)
        with self._lock:
            upstream = self.by_target.get(key) or self.by_target.setdefault(key, Upstream())
            upstream.was_used = True
            outcome: Endpoints | RayraftError | None = upstream.endpoints
            if outcome is None and time.monotonic() < upstream.looked_up_at + LOOKUP_RETRY_SECONDS:
                outcome = upstream.error
            if outcome is None and len(upstream.waiting) >= MAX_CALLS_AWAITING_LOOKUP:
                outcome = Overloaded(f"the gateway has not found {target.group!r} yet. Check that the Ray head is up")
            if outcome is None:
                upstream.waiting.append(done)
                if len(upstream.waiting) > 1:
                    return
        if outcome is None:
            self.look_up(target, self.directory.open, lambda found: self._on_lookup(upstream, found))
        else:
            done(outcome)

    def _on_lookup(self, upstream: Upstream, found: Endpoints | RayraftError) -> None:
        with self._lock:
            if isinstance(found, RayraftError):
                upstream.error, upstream.looked_up_at = found.with_traceback(None), time.monotonic()
            else:
                upstream.endpoints = found
            waiting, upstream.waiting = upstream.waiting, []
        for done in waiting:
            done(found)

    def forget(self, key: bytes) -> None:
        """Close the connections to a group, so that the next call looks it up again."""
        with self._lock:
            upstream = self.by_target.get(key)
            if upstream is None or upstream.waiting:
                return
            del self.by_target[key]
        if upstream.endpoints is not None:
            upstream.endpoints.close()

    def forget_idle(self, now: float) -> None:
        for key, upstream in self.by_target.copy().items():
            if upstream.was_used:
                upstream.was_used, upstream.used_at = False, now
            elif now - upstream.used_at > IDLE_SECONDS:
                self.forget(key)

    def close(self) -> None:
        for key in [*self.by_target]:
            self.forget(key)
        for _ in range(LOOKUP_THREADS):
            self._lookups.put(None)
