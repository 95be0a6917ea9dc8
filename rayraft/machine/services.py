"""What the commands of a class can use beside the object: the functions of `rayraft.machine.moment` end here."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from rayraft.errors import StaleFence
from rayraft.machine.feed import Feed
from rayraft.machine.shards import Shard
from rayraft.machine.timers import Timers, WithTimers

MAX_FENCES = 100_000  # the one that was used least recently is forgotten first
TOKENS_A_SECOND = 1_000_000


class WithServices(NamedTuple):
    """Stands for the state in a snapshot if commands have used more than timers. ``used`` may get further keys."""

    used: dict[str, Any]
    saved: Any


class Services:
    """Later calls, the feed, tokens and fences. Their state is replicated, as that of the object is.

    1. Tokens only grow: in a group, and from a group to those that are restored or recovered from its data.
    2. A call with a fence is made only if no call with a newer token of the same fence was made before.
    """

    __slots__ = ("_last_token", "feed", "fences", "shard", "timers")

    def __init__(self) -> None:
        self.timers = Timers()
        self.feed = Feed()
        self._last_token = 0
        self.shard = Shard()
        self.fences: dict[str, int] = {}  # by name: the newest token; least recently used first

    def token(self, founded: int) -> int:
        """Return the next token of a group that was ``founded`` at this time of day.

        Tokens that were lost with a part of the log must not be given out again. So they begin anew with each group, at
        a number that the groups before it cannot have reached.
        """
        self._last_token = max(self._last_token + 1, founded * TOKENS_A_SECOND)
        return self._last_token

    def join_fences(self, fences: Mapping[str, int]) -> None:
        """Take over what another group knows, with a part of its object."""
        for name, token in fences.items():
            self.fences[name] = max(token, self.fences.pop(name, 0))
        while len(self.fences) > MAX_FENCES:
            del self.fences[next(iter(self.fences))]

    def pass_fence(self, name: str, token: int) -> None:
        """Raise StaleFence if a call with a newer token has come before."""
        newest = self.fences.pop(name, 0)
        self.fences[name] = max(newest, token)
        if len(self.fences) > MAX_FENCES:
            del self.fences[next(iter(self.fences))]
        if token < newest:
            raise StaleFence(
                f"this call was made under {name!r} with token {token}, and somebody with the newer token {newest} has "
                "called since: the lock was lost meanwhile. The call has changed nothing"
            )

    # --- rollbacks, snapshots and digests -----------------------------------------------------------------------------

    def checkpoint(self) -> tuple[Any, ...]:
        """Return what `roll_back` needs to undo what a command does from now on."""
        return self.timers.last, dict(self.timers.waiting), self.feed.last, self._last_token

    def roll_back(self, checkpoint: tuple[Any, ...]) -> None:
        last, waiting, events, self._last_token = checkpoint
        self.timers.replace(last, waiting)
        self.feed.cut(events)

    def wrap(self, saved: Any) -> Any:
        """Return ``saved``, a state, with that of the services. It stays as it is if no command has used them."""
        if self.timers.last:
            saved = WithTimers(self.timers.last, self.timers.waiting, saved)
        parts = {
            "feed": (self.feed.last, list(self.feed.events)) if self.feed.last else None,
            "old": self.feed.old,
            "token": self._last_token,
            "fences": self.fences,
            "shard": self.shard.stored(),
        }
        used = {name: value for name, value in parts.items() if value}
        return WithServices(used, saved) if used else saved

    def unwrap(self, saved: Any) -> Any:
        """Undo `wrap`, and take over the state of the services."""
        used, saved = saved if isinstance(saved, WithServices) else ({}, saved)
        last, waiting, saved = saved if isinstance(saved, WithTimers) else (0, {}, saved)
        self.timers.replace(last, waiting)
        last, events = used.get("feed", (0, []))
        self.feed.load(last, events, used.get("old", {}))
        self._last_token = used.get("token", 0)
        self.fences = dict(used.get("fences", {}))
        self.shard = Shard(used.get("shard", {}))
        return saved

    def summary(self) -> tuple[Any, ...]:
        """Return what is equal on all nodes; empty if no command has used the services. Logs contain its digest."""
        found: tuple[Any, ...] = (self.timers.last, self.timers.summary()) if self.timers.last else ()
        if self.feed.last or self._last_token or self.fences:
            found = *found, "services", self.feed.last, self._last_token, self.fences
        if shard := self.shard.summary():
            found = *found, "shard", shard
        return found

    def check(self) -> None:
        self.timers.check()
        self.feed.check()
        assert max(self.fences.values(), default=0) >= 0, "2: tokens are numbers from 0 on"
