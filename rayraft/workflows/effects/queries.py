"""Matches a workflow's queries to its history. They take no step position, so their number may differ on replay."""

import logging
import sys
from collections import Counter
from types import FrameType
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

from rayraft.machine.coordination.runs import CANCELLATION, QUERY
from rayraft.machine.hashing.content import content_of
from rayraft.workflows.engine.frames import ENTRY_POINTS
from rayraft.workflows.values.call_identity import call_hash

if TYPE_CHECKING:
    from rayraft.workflows.engine.branch import Branch
    from rayraft.workflows.engine.execution import HistorySlot
    from rayraft.workflows.engine.history import History, HistoryEntry

log = logging.getLogger("rayraft")
_REREAD_SUFFIX: Final = "+"
_HASH_LABEL: Final = " with the result #"  # in the call of an entry that has only the hash of its result


class QueryMatcher:
    """Assigns the history keys of the queries that one execution makes.

    A key consists of the branch's next step key, the call site, the call's hash and a count. So a query gets only the
    result of an equal query between the same two steps, and a read after a polling loop is not taken for a poll.
    """

    def __init__(self, history: History) -> None:
        self._history = history
        self._counts: Counter[str] = Counter()
        # Ordered sets of the loaded keys that no query has claimed, by prefix, call hash and code checksum.
        self._unclaimed: dict[str, dict[bytes, dict[str, dict[str, None]]]] = {}
        for key, entry in history.entries.items():
            if entry.is_query and not key.endswith(_REREAD_SUFFIX):
                prefix, code, _ = key.split("|")
                self._unclaimed.setdefault(prefix, {}).setdefault(entry.hash, {}).setdefault(code, {})[key] = None

    def next_key(self, branch: Branch, name: str, digest: bytes) -> str:
        """Return a query's key. If the history has no such entry, the query is sent."""
        entries, prefix = self._history.entries, QUERY + branch.upcoming_step_key
        if (step := entries.get(branch.upcoming_step_key)) is not None and step.is_call_to(name):
            return branch.next_step_key()  # an earlier version recorded it as a step
        code, lines = _call_site()
        self._counts[stem := f"{prefix}|{code}|{lines}.{digest.hex()}"] += 1
        key, by_code = f"{stem}.{self._counts[stem]}", self._unclaimed.get(prefix, {}).get(digest, {})
        if key not in entries:  # call sites in edited code cannot be compared, so equal queries match in order
            firsts = [next(iter(keys)) for other, keys in by_code.items() if keys and other != code]
            key = min(firsts, key=lambda each: entries[each].seq, default=key)
        for keys in by_code.values():
            keys.pop(key, None)
        if key not in entries:
            self._raise_recorded_cancellation(branch, prefix)
        return self._skip_omitted_results(key)

    def before_step(self, branch: Branch) -> None:
        """Skip the recorded queries that a branch has not made before its next step."""
        if not self._unclaimed and not branch.run.cancellation.reason:
            return
        self._raise_recorded_cancellation(branch, prefix := QUERY + branch.upcoming_step_key)
        by_hash = self._unclaimed.pop(prefix, {})
        skipped = [key for by_code in by_hash.values() for keys in by_code.values() for key in keys]
        for key in skipped:
            self._history.unreplayed_keys.pop(self._skip_omitted_results(key), None)
        if skipped:
            log.warning(
                f"the replay of the run {branch.run.name!r} skipped {len(skipped)} of its recorded queries, such as "
                f"{self._history.entries[skipped[0]].call}. If they depend on the time or a random value, use a step"
            )

    def _skip_omitted_results(self, key: str) -> str:
        while (entry := self._history.entries.get(key)) is not None and not entry.data:
            self._history.unreplayed_keys.pop(key, None)
            key += _REREAD_SUFFIX
        return key

    def _raise_recorded_cancellation(self, branch: Branch, prefix: str) -> None:
        """Raise a cancellation that interrupted one of these queries, which this replay may never make."""
        entry = self._history.entries.get(CANCELLATION + branch.path)
        if entry is not None and (position := entry.data.decode()).startswith(f"{prefix}|"):
            branch.run.cancellation.raise_at(branch, position, is_live=False)


def entry_without_result(claim: HistorySlot, value: Any) -> HistoryEntry:
    """Return the entry of a query whose result cannot be stored, and that a replay therefore sends again."""
    entry = claim.make_entry(True, b"")
    if not claim.branch.run.history.rules.is_strict:
        return entry
    return entry._replace(call=entry.call + _HASH_LABEL + _hash_result(value))


def halt_if_reread_differs(claim: HistorySlot, value: Any) -> None:
    """Stop the run if a query that is sent again returns something other than what the workflow has already used."""
    run = claim.branch.run
    first = run.history.entries.get(claim.key.rstrip(_REREAD_SUFFIX))
    if first is None or _HASH_LABEL not in first.call or first.call.endswith(_hash_result(value)):
        return
    raise run.halt(
        f"the result of {claim.call} in the run {run.name!r} could not be stored, and the replay has read a different "
        "one. Read less at a time, or read it in a step with a spill_dir. run.retry() continues with the new result, "
        "and repeats all later steps",
        [key for key, entry in [*run.history.entries.items()] if entry.seq >= first.seq],
    )


def _hash_result(value: Any) -> str:
    return call_hash("", (value,), {}, convert=content_of).hash.hex()


def _call_site() -> tuple[str, str]:
    """Return checksums of the workflow's functions on the stack, and of the current line in each."""
    code = lines = 0
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code.co_name not in ENTRY_POINTS:
        function = frame.f_code
        if not frame.f_globals.get("__name__", "").startswith(("rayraft.", "asyncio.")):
            code = crc32(function.co_linetable, crc32(function.co_code, code))
            lines = crc32(b"%d," % ((frame.f_lineno or 0) - function.co_firstlineno), lines)
        frame = frame.f_back
    return f"{code:x}", f"{lines:x}"
