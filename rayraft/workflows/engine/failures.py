"""Decides which entries of a failed run a retry repeats, and ensures that no completed step runs again."""

import asyncio
import dis
import sys
from collections import Counter
from collections.abc import Collection, Iterator
from functools import lru_cache
from types import CodeType, FrameType
from typing import Final, NamedTuple

from rayraft.machine.coordination.runs import CANCELLATION
from rayraft.workflows.engine.branch import Branch, event_counter
from rayraft.workflows.engine.frames import ENTRY_POINTS
from rayraft.workflows.engine.history import (
    DROPPED_STEP_PREFIX,
    FLAG_RECEIVED_MESSAGE,
    FLAG_REUSED_AFTER_RETRY,
    REUSABLE_STEP_PREFIX,
    UNPOSITIONED_PREFIXES,
    History,
    HistoryEntry,
)

DEADLINE_SUFFIX: Final = "@"  # suffix on the key of a timer or timeout, for the entry that stores its deadline
_EXIT_METHODS: Final = ("__exit__", "__aexit__")


class ObservedFailure(NamedTuple):
    """An error or a timeout that a branch observed."""

    error: BaseException | None
    history_keys: tuple[str, ...]
    branch: Branch
    event_number: int


class RetryPlan(NamedTuple):
    dropped_keys: dict[str, None]  # the keys to remove from the history
    reusable_steps: list[HistoryEntry]  # copies of the completed steps among them, and markers for the others
    compensation: str  # the first completed step that the failure triggered; if set, only an operator may retry
    cleanup_keys: Collection[str]  # the dropped keys that followed from the failure or the cancellation


class FailureTracker:
    """The errors that one execution has observed.

    1. A completed step that a retry drops from its position stays in the history as a spare. The next identical call
       reuses its outcome, wherever that call is made.
    """

    def __init__(self, history: History) -> None:
        self._history = history
        self._observed_failures: dict[object, ObservedFailure] = {}
        self._unwinding: dict[int, ObservedFailure] = {}  # errors that have reached a ``finally`` block, by ``id``
        self.polled_runs: set[str] = set()  # the runs that `Flow.status` has shown as failed or cancelled
        # Steps that would also have run without the error, and read-only calls.
        self._non_cleanup_keys: set[str] = set()
        self.query_keys: set[str] = set()  # calls that only read a handle or a primitive
        self._reusable_steps: dict[bytes, list[HistoryEntry]] = {}  # unused spares, by call hash
        if not (entries := history.entries):
            return
        used = Counter(
            entry.hash for entry in entries.values() if entry.flags & FLAG_REUSED_AFTER_RETRY and entry.is_call
        )
        for spare in [entry for key, entry in entries.items() if key.startswith(REUSABLE_STEP_PREFIX)]:
            seq, key = _reusable_step_origin(spare)
            if key not in entries or entries[key].seq != seq:
                used[spare.hash] -= 1
                if used[spare.hash] < 0:
                    self._reusable_steps.setdefault(spare.hash, []).append(spare)

    def record_failure(self, error: BaseException | None, branch: Branch, *keys: str) -> None:
        """Record that a branch has just observed the error or timeout of these entries."""
        self._observed_failures.setdefault(
            keys if error is None else id(error), ObservedFailure(error, keys, branch, next(event_counter))
        )

    def record_unwinding(self, error: BaseException, branch: Branch) -> None:
        """Record that a branch is about to act while it handles an error, which may have no history entry."""
        if id(error) not in self._unwinding and _handles_in_finally():
            self._unwinding[id(error)] = ObservedFailure(error, (), branch, next(event_counter))

    def record_call(self, key: str, *, has_effect: bool, is_cancelled: bool) -> None:
        """Record whether the current step call could be cleaning up after an error or a cancellation."""
        if (self._observed_failures or self._unwinding or is_cancelled) and (not has_effect or _handles_in_finally()):
            self._non_cleanup_keys.add(key)

    def take_reusable_step(self, digest: bytes) -> HistoryEntry | None:
        return spares.pop(0) if (spares := self._reusable_steps.get(digest)) else None

    def repeated_compensation(self, key: str, name: str) -> HistoryEntry | None:
        """Return the cleanup step that already ran here before a retry, if its arguments were different.

        A cleanup step is one that the workflow calls in an ``except`` block.
        """
        if not self._reusable_steps or sys.exc_info()[1] is None or key in self._non_cleanup_keys:
            return None
        unused = (spare for spares in self._reusable_steps.values() for spare in spares)
        return next(
            (each for each in unused if _reusable_step_origin(each)[1] == key and each.call.startswith(f"{name}(")),
            None,
        )

    def plan_retry(self, error: BaseException, *, is_cancelled: bool) -> RetryPlan:
        """Return the entries to drop when the run is retried after ``error``.

        These are the failures that caused the error and everything that followed from them, plus any other failure that
        no step followed. After a cancellation, the whole cleanup is dropped too.
        """
        causes, entries = {id(each) for each in causes_of(error)}, self._history.entries
        failed, followed = dict[str, None](), dict[str, None]()
        failures = [*self._observed_failures.values()]
        fatal_keys = {key for each in failures if id(each.error) in causes for key in each.history_keys}
        if not fatal_keys and not is_cancelled:  # the function itself raised it, and fixed code gets further
            failures += [each for each in [*self._unwinding.values()] if id(each.error) in causes]

        def is_cause(failure: ObservedFailure) -> bool:
            """A timeout has no error of its own, but shares its key with the cancellations that it raises."""
            return id(failure.error) in causes or (failure.error is None and failure.history_keys[0] in fatal_keys)

        for failure in sorted(failures, key=is_cause, reverse=True):
            cleanup = followed if isinstance(failure.error, asyncio.CancelledError) else ()
            later = (key for key in failure.branch.dependent_keys_after(failure.event_number) if key in entries)
            if is_cause(failure):
                followed |= dict.fromkeys(later)
            elif any(entries[key].is_call and key not in cleanup for key in later):
                continue
            failed |= dict.fromkeys(failure.history_keys)
        if is_cancelled:
            first = min(entry.seq for key, entry in entries.items() if key.startswith(CANCELLATION))
            followed |= {
                key: None
                for key, entry in entries.items()
                if entry.seq >= first and not key.startswith(UNPOSITIONED_PREFIXES)
            }
        seen = {key for failure in failures for key in failure.history_keys}
        unseen = [key for key, entry in entries.items() if not (entry.succeeded or key in seen)]
        # A cancelled await of a step that succeeds anyway leaves nothing to repeat.
        dropped = [key for key in failed if key not in entries or not (entries[key].succeeded and entries[key].is_call)]
        dropped += [*followed, *(key for key in unseen if key not in self._history.unreplayed_keys)]
        dropped += (reread := self._final_queries({*dropped}))
        dropped += [deadline for key in dropped if (deadline := key + DEADLINE_SUFFIX) in entries]
        completed = [entries[key] for key in followed if _has_effect(entries[key]) and key not in reread]
        spares = [
            each._replace(key=f"{REUSABLE_STEP_PREFIX}{each.seq}:{each.key}")
            for each in completed
            if not each.flags & FLAG_REUSED_AFTER_RETRY
        ]
        compensation = next((each.call for each in completed if each.key not in self._non_cleanup_keys), "")
        keys = dict.fromkeys(dropped)
        reusable = [each for each in spares if each.key not in entries] + self.markers(keys)
        return RetryPlan(keys, reusable, compensation, followed)

    def _final_queries(self, dropped: set[str]) -> dict[str, None]:
        """Return the queries that no lasting entry depends on. What they read may have caused the failure.

        The deadlines of later timers that have not fired are included.
        """
        final, deadlines = dict[str, None](), dict[str, None]()
        for entry in sorted(self._history.entries.values(), key=lambda each: -each.seq):
            if entry.is_query or entry.key in self.query_keys:
                final |= {**deadlines, entry.key: None}
                deadlines.clear()
            elif entry.call == "deadline":
                deadlines[entry.key] = None
            elif _has_effect(entry) or not (entry.key in dropped or entry.key.startswith(UNPOSITIONED_PREFIXES)):
                break
        return final

    def markers(self, dropped: Collection[str]) -> list[HistoryEntry]:
        """Return entries that let a replay repeat these steps before it has reached the later ones that remain."""
        entries = self._history.entries
        if not self._history.rules.marks_dropped_steps:
            return []
        steps = [entry for entry in [*entries.values()] if entry.is_step]
        last = max((each.seq for each in steps if each.succeeded and each.key not in dropped), default=0)
        return [
            HistoryEntry(key, "dropped", each.hash)
            for each in steps
            if each.key in dropped and each.seq < last and (key := DROPPED_STEP_PREFIX + each.key) not in entries
        ]


def _has_effect(entry: HistoryEntry) -> bool:
    if entry.is_query:  # later steps may depend on its result
        return entry.succeeded and bool(entry.data)
    is_deadline = entry.call.startswith(("sleep(", "receive(")) and entry.call != "receive()"
    return entry.succeeded and entry.is_step and not entry.flags & FLAG_RECEIVED_MESSAGE and not is_deadline


def _reusable_step_origin(spare: HistoryEntry) -> tuple[int, str]:
    seq, _, key = spare.key.removeprefix(REUSABLE_STEP_PREFIX).partition(":")
    return int(seq), key


def causes_of(error: BaseException, *, chains: bool = True) -> Iterator[BaseException]:
    """Yield an error, the members of its groups, and with ``chains`` their causes and contexts."""
    seen = {id(error)}
    for each in (pending := [error]):  # the list grows during iteration
        yield each
        grouped, earlier = getattr(each, "exceptions", ()), (each.__cause__, each.__context__) if chains else ()
        for cause in (*earlier, *(grouped if isinstance(grouped, tuple) else ())):
            if isinstance(cause, BaseException) and id(cause) not in seen:
                seen.add(id(cause))
                pending.append(cause)


# --- finally blocks ---------------------------------------------------------------------------------------------------


def is_cleaning_up(outer: BaseException | None) -> bool:
    """Return whether the caller is in an ``except`` or ``finally`` block, or is exiting a ``with`` block.

    Only the workflow's own frames count. ``outer``, the error that the workflow's caller is handling, is ignored.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code.co_name not in ENTRY_POINTS:
        is_ours = frame.f_globals.get("__name__", "").startswith(("rayraft.", "asyncio.", "threading", "concurrent."))
        if not is_ours and (frame.f_code.co_name in _EXIT_METHODS or _is_finally(frame.f_code, frame.f_lasti)):
            return True
        frame = frame.f_back
    return sys.exc_info()[1] not in (None, outer)


def _handles_in_finally() -> bool:
    """Return whether an exception is propagating through a block that also runs when there is no exception."""
    trace = sys.exc_info()[2]
    if trace is None:
        return False
    handler = trace.tb_frame
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_back is not handler:
        frame = frame.f_back
    return (frame is not None and frame.f_code.co_name in _EXIT_METHODS) or _is_finally(handler.f_code, handler.f_lasti)


@lru_cache(maxsize=1024)
def _is_finally(code: CodeType, offset: int) -> bool:
    """Return whether the instruction at ``offset`` is in a ``finally`` body.

    Python compiles such a body once for each path that reaches it, so a handler starts between two copies.
    """
    instructions = [*dis.get_instructions(code)]
    places = [(each.opname, each.positions) for each in instructions]
    here = max((at for at, each in enumerate(instructions) if each.offset <= offset), default=0)
    copies = [at for at, place in enumerate(places) if place == places[here]]
    return any(each.opname == "PUSH_EXC_INFO" for each in instructions[copies[0] : copies[-1]])
