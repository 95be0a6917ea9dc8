"""The replicated state behind `rayraft.after`, `rayraft.emit`, `rayraft.new_token` and related functions."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy
from typing import Any, NamedTuple

from rayraft.machine.ambient.entry_clock import EntryClock
from rayraft.machine.api.change_feed import ChangeFeed
from rayraft.machine.api.fences import Fences
from rayraft.machine.api.timers import Timers, WithTimers
from rayraft.machine.code.argument_classes import ArgumentClasses
from rayraft.machine.code.callers import CallerVersions
from rayraft.machine.disk.rows import RowStore
from rayraft.machine.idempotency import IdempotencyKeys
from rayraft.machine.pickling.global_generators import GlobalGenerators
from rayraft.machine.sharding.isolation.refusals import Refusals
from rayraft.machine.sharding.shard import Shard

TOKENS_PER_SECOND = 1_000_000
DRY_RUN_SERVICES: ContextVar[Services | None] = ContextVar("dry_run_services", default=None)


class WithServices(NamedTuple):
    """A snapshot of the object plus the state of its change feed, fencing tokens or shard.

    It is written only if commands used a service other than timers. ``used`` may gain new keys.
    """

    used: dict[str, Any]
    saved: Any


class Services:
    """Timers, the change feed, tokens, fences and idempotency keys. Their state is replicated along with the object.

    1. Tokens strictly increase, both within a group and across a restore or recovery.
    2. A fenced call runs only if no earlier call had a newer token for the same fence.
    """

    __slots__ = (
        "_last_token",
        "argument_classes",
        "caller_versions",
        "clock",
        "feed",
        "fences",
        "generators",
        "idempotency_keys",
        "initial_rows",
        "owner",
        "refusals",
        "rows",
        "shard",
        "time_zone",
        "timers",
        "writers",
    )

    def __init__(self, rows: RowStore | None = None) -> None:
        self.rows = rows or RowStore()
        self.owner: Any = None  # the object whose methods the timers call
        self.timers = Timers(self.rows)
        self.feed = ChangeFeed()
        self._last_token = 0
        self.shard = Shard()
        self.refusals = Refusals()  # this process's own, so it outlasts a restore
        self.clock = EntryClock()
        self.time_zone = ""  # see `rayraft.machine.ambient.time_zone`; empty until a leader has logged it
        self.argument_classes = ArgumentClasses()
        self.caller_versions = CallerVersions()
        self.generators = GlobalGenerators()
        self.fences = Fences()
        self.idempotency_keys = IdempotencyKeys()
        self.initial_rows: list[bytes] | None = None  # `initial_row_digests`, if they were stored at bootstrap
        self.writers: set[tuple[int, str]] = set()  # the queries that change the object, after their class versions

    @contextmanager
    def without_owner(self) -> Iterator[None]:
        """Let a migration schedule the methods of the object that it is building."""
        owner, self.owner = self.owner, None
        try:
            yield
        finally:
            self.owner = owner

    @property
    def last_token(self) -> int:
        return self._last_token

    def next_token(self, bootstrap_time: int) -> int:
        """Return the next token of a group that was bootstrapped at Unix time ``founded``.

        Tokens lost with a suffix of the log must not be reissued, so each group starts at a number that its
        predecessors cannot have reached.
        """
        self._last_token = max(self._last_token + 1, bootstrap_time * TOKENS_PER_SECOND)
        return self._last_token

    # --- rollbacks, snapshots and digests -----------------------------------------------------------------------------

    def checkpoint(self) -> tuple[Any, ...]:
        """Return what `roll_back` needs to undo subsequent changes."""
        return self.timers.last_timer_id, copy(self.timers.saved()), self.feed.last_event_number, self._last_token

    def roll_back(self, checkpoint: tuple[Any, ...]) -> None:
        last, waiting, events, self._last_token = checkpoint
        self.timers.replace(last, waiting)
        self.feed.truncate(events)

    def scratch_copy(self) -> Services:
        """Return a copy of the rows and the timers, which the dry run of a migration may change on any thread."""
        scratch = Services(self.rows.scratch_copy())
        scratch.timers.replace(self.timers.last_timer_id, self.timers.saved())
        scratch._last_token = self._last_token
        return scratch

    @contextmanager
    def in_dry_run(self) -> Iterator[None]:
        """Let this thread's code use these services as a command would."""
        token = DRY_RUN_SERVICES.set(self)
        try:
            yield
        finally:
            DRY_RUN_SERVICES.reset(token)

    def wrap_for_snapshot(self, saved: Any) -> Any:
        """Combine the object state ``saved`` with the timers, change feed and tokens, if any were used."""
        if self.timers.last_timer_id or self.timers.is_on_disk:
            saved = WithTimers(self.timers.last_timer_id, self.timers.saved(), saved)
        parts = {
            "feed": (self.feed.last_event_number, list(self.feed.events)) if self.feed.last_event_number else None,
            "old": self.feed.deleted_values,
            "token": self._last_token,
            "fences": self.fences.tokens(),
            "fence_times": self.fences.times(),
            "keys": self.idempotency_keys.dump(),
            "shard": self.shard.to_snapshot(),
            "clock": self.clock.saved(),
            "time_zone": self.time_zone,
            "generators": self.generators.saved(),
            "writers": sorted(self.writers),
            "edits": self.caller_versions.saved(),
        }
        used: dict[str, Any] = {name: value for name, value in parts.items() if value}
        if self.initial_rows is not None:
            used["initial_rows"] = self.initial_rows
        if (classes := self.argument_classes.saved()) is not None:
            used["classes"] = classes
        return WithServices(used, saved) if used else saved

    def unwrap_snapshot(self, saved: Any) -> Any:
        """Load the timers, change feed and tokens from a snapshot, and return the object's own state."""
        used, saved = saved if isinstance(saved, WithServices) else ({}, saved)
        last, waiting, saved = saved if isinstance(saved, WithTimers) else (0, {}, saved)
        self.timers.replace(last, waiting)
        last, events = used.get("feed", (0, []))
        self.feed.load(last, events, used.get("old", {}))
        self._last_token = used.get("token", 0)
        self.fences = Fences(used.get("fences"), used.get("fence_times", ()))
        self.idempotency_keys = IdempotencyKeys(used.get("keys", b""))
        self.clock = EntryClock(*used.get("clock", ()))
        self.time_zone = used.get("time_zone", "")
        self.generators.restore(used.get("generators", {}))
        self.initial_rows = used.get("initial_rows")
        self.writers = set(used.get("writers", ()))
        self.argument_classes.restore_from_snapshot(used.get("classes"))
        self.caller_versions = CallerVersions(used.get("edits", ()))
        self.shard = Shard(used.get("shard", {}))
        return saved

    def summary(self) -> tuple[Any, ...]:
        """Return the state that is equal on all nodes, or () if no service was used. Logs contain its digest."""
        summary: tuple[Any, ...] = (
            (self.timers.last_timer_id, self.timers.summary()) if self.timers.last_timer_id else ()
        )
        fences = self.fences.tokens()
        if self.feed.last_event_number or self._last_token or fences:
            summary = *summary, "services", self.feed.last_event_number, self._last_token, fences
        if shard := self.shard.summary():
            summary = *summary, "shard", shard
        if keys := self.idempotency_keys.digest():
            summary = *summary, "keys", keys
        return summary

    def check(self) -> None:
        self.timers.check()
        self.feed.check()
        self.idempotency_keys.check()
        assert max(self.fences.tokens().values(), default=0) >= 0, "2: tokens are non-negative"
