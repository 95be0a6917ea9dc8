"""Reverting a command that a shard has refused halfway (`rayraft.machine.sharding.isolation`)."""

from collections.abc import Callable
from contextlib import suppress

import msgspec

from rayraft.machine.sharding.isolation.refusals import Refusal, StrayCommand
from rayraft.replica.keepalive import Keepalive
from rayraft.replica.memory.dry_run import dry_run
from rayraft.replica.memory.forked import ChildFailed
from rayraft.replica.rebuilding import StateRebuilder
from rayraft.replica.shared import Shared

# A method's dry runs end once those that found nothing have taken this many times as long as its rebuild.
DRY_RUN_BUDGET_FACTOR = 10
MIN_DRY_RUN_TIMEOUT_SECONDS = 1.0


class StrayReverter:
    """Rebuilds the state without a refused command, and keeps more calls of its method from causing another rebuild.

    That method becomes a *suspect*, whose calls first get a dry run in a forked child. A call that is refused there
    never starts in the node. Dry runs only save time: each call has the same outcome with or without one.
    """

    def __init__(self, shared: Shared, rebuilder: StateRebuilder, keepalive: Keepalive) -> None:
        self._refusals = shared.machine.services.refusals
        self._store = shared.log_store
        self._rebuilder = rebuilder
        self._keepalive = keepalive
        self._clock = shared.clock
        self._forks = shared.may_fork
        self._budget_seconds = 0.0
        self._wasted_seconds: dict[str, float] = {}  # by suspect, on dry runs since its last refusal

    def revert(self, method: str, index: int) -> None:
        """Go back to the state before the entry at ``index``, in which a call of ``method`` was refused."""
        began = self._clock()
        self._refusals.predict = None  # the earlier entries have already run
        self._refusals.forget_up_to(self._store.snapshot().index)
        self._refusals.rewind()
        self._rebuilder.rebuild(index - 1)
        if self._forks:
            self._budget_seconds = DRY_RUN_BUDGET_FACTOR * (self._clock() - began)
            self._wasted_seconds[method] = 0.0
            self._refusals.predict = self._predict

    def _predict(self, method: str, run: Callable[[], object]) -> Refusal | None:
        if method not in self._wasted_seconds:
            return None
        began = self._clock()
        refusal = self._dry_run(run)
        if refusal is not None:
            self._refusals.forget_up_to(self._store.snapshot().index)
            self._wasted_seconds[method] = 0.0
            return refusal
        self._wasted_seconds[method] += self._clock() - began
        if self._wasted_seconds[method] > self._budget_seconds:
            del self._wasted_seconds[method]
        return None

    def _dry_run(self, run: Callable[[], object]) -> Refusal | None:
        def work() -> bytes:
            try:
                run()
            except StrayCommand:
                return msgspec.msgpack.encode(self._refusals.known[self._refusals.position])
            return b""

        self._keepalive.send_if_due()
        timeout = max(self._budget_seconds, MIN_DRY_RUN_TIMEOUT_SECONDS)
        with suppress(OSError, ChildFailed, msgspec.DecodeError):  # the command then runs as any other
            return msgspec.msgpack.decode(dry_run(work, timeout, self._keepalive.send_if_due), type=Refusal)
        return None
