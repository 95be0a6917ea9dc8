"""The newest fencing token that an object has seen of each lock. This is replicated state."""

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from rayraft.errors import Overloaded, StaleFence
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.idempotency import KEY_LIFETIME_MS
from rayraft.machine.wire.requests import FENCE_RULES

# These are part of the protocol, because all replicas must forget and refuse the same locks.
RECENT_FENCES: Final = 100_000  # kept whatever their age
MAX_FENCES: Final = 1_000_000
FORGOTTEN_AT_ONCE: Final = 100  # per command, so that the end of a burst does not block the group
_FLOOR: Final = "\0"  # followed by a coordinator's name, it names that coordinator's floor among the stored tokens


class _Fence(NamedTuple):
    token: int
    used_at: int  # log time in ms; 0 before `FENCE_RULES`


class Fences:
    """A coordinator draws the tokens of all its locks from one sequence, so one *floor* stands for its forgotten locks.

    1. A lock is remembered for `KEY_LIFETIME_MS` after its use, and while it is among the last `RECENT_FENCES`.
    2. A coordinator's floor is the newest token of its forgotten locks. A lock that is not remembered counts as having
       that token, so forgetting admits nothing that was refused before.
    """

    __slots__ = ("_floors", "_locks")

    def __init__(self, tokens: Mapping[str, int] | None = None, times: Sequence[int] = ()) -> None:
        """The arguments are the results of `tokens` and `times`."""
        locks, self._floors = _split(tokens or {})
        fences = map(_Fence, locks.values(), times or [0] * len(locks))
        self._locks = OrderedDict(zip(locks, fences, strict=True))  # least recently used first

    def tokens(self) -> dict[str, int]:
        """Return the token of each lock, and the floors. Snapshots, digests and the pages of moves contain this."""
        return {name: fence.token for name, fence in self._locks.items()} | self._floors

    def times(self) -> list[int]:
        """Return when each lock was last used, or nothing if all uses precede `FENCE_RULES`."""
        times = [fence.used_at for fence in self._locks.values()]
        return times if any(times) else []

    def admit(self, name: str, token: int) -> None:
        """Record a lock's fencing token. Raise StaleFence if an earlier call may have had a newer one."""
        if name not in self._locks:
            self._check_unknown_lock(name, token)
        newest = self._use(name, token)
        self._trim()
        if token < newest:
            raise StaleFence(
                f"this call was made under {name!r} with token {token}, but the lock was lost: a holder with the "
                f"newer token {newest} has since made a call. This call had no effect"
            )

    def _check_unknown_lock(self, name: str, token: int) -> None:
        if token < self._floors.get(_floor_name(name), token):
            raise StaleFence(
                f"this call was made under {name!r} with token {token}, which is too old to check: the object has seen "
                f"{RECENT_FENCES:,} other locks, and this one not within an hour. This call had no effect. Release the "
                "lock and acquire it again"
            )
        self._trim()
        if len(self._locks) >= MAX_FENCES:
            raise Overloaded(
                f"this call was made under {name!r}, but the object has seen {MAX_FENCES:,} other locks within an "
                "hour, which is the limit. This call had no effect. Try again later, or use fewer locks or more shards"
            )

    def merge(self, tokens: Mapping[str, int]) -> None:
        """Add the `tokens` of another shard, from which keys move here. Either shard may have forgotten a lock."""
        locks, floors = _split(tokens)
        for name, fence in [*self._locks.items()] if floors else ():
            if name not in locks and fence.token < (floor := floors.get(_floor_name(name), 0)):
                self._locks[name] = _Fence(floor, fence.used_at)
        for name, token in locks.items():
            floor = 0 if name in self._locks else self._floors.get(_floor_name(name), 0)
            self._use(name, max(token, floor))
        for name, floor in floors.items():
            self._raise_floor(name, floor)
        self._trim()

    def _use(self, name: str, token: int) -> int:
        """Make a lock the most recently used one, and return its newest token."""
        known = self._locks.pop(name, None)
        newest = max(token, known.token if known else 0)
        now = 0 if APPLY_CONTEXT.predates(FENCE_RULES) else APPLY_CONTEXT.time or 0
        self._locks[name] = _Fence(newest, now)
        return newest

    def _trim(self) -> None:
        excess = len(self._locks) - RECENT_FENCES
        if APPLY_CONTEXT.predates(FENCE_RULES):
            for _ in range(excess):
                self._locks.popitem(last=False)
            return
        for _ in range(min(excess, FORGOTTEN_AT_ONCE)):
            name, oldest = next(iter(self._locks.items()))
            if (APPLY_CONTEXT.time or 0) <= oldest.used_at + KEY_LIFETIME_MS:
                return
            del self._locks[name]
            self._raise_floor(_floor_name(name), oldest.token)

    def _raise_floor(self, name: str, token: int) -> None:
        self._floors[name] = max(token, self._floors.get(name, 0))


def _floor_name(lock: str) -> str:
    """A lock's name begins with that of its coordinator, as in ``coord/lock/nightly``."""
    return _FLOOR + lock.partition("/")[0]


def _split(tokens: Mapping[str, int]) -> tuple[dict[str, int], dict[str, int]]:
    """Separate the result of `Fences.tokens` into locks and floors."""
    floors = {name: token for name, token in tokens.items() if name.startswith(_FLOOR)}
    return {name: token for name, token in tokens.items() if name not in floors}, floors
