"""Explains a workflow run to an operator: its state, what it waits for, and its steps. Nothing is unpickled."""

import calendar
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

from rayraft.cli.common import format_time
from rayraft.cli.pickle_preview import is_kind, outline, padded, preview
from rayraft.client.handle import Handle
from rayraft.errors import BadConfiguration
from rayraft.machine.coordination.runs import (
    CANCELLED,
    DONE,
    FAILED,
    LEFT,
    NOT_BEGUN,
    RESTING,
    TIME_FORMAT,
    TIMED_OUT,
    WAITING,
    WORKING,
)
from rayraft.machine.paused_runs import describe_pause
from rayraft.util.console import format_duration, format_size
from rayraft.util.text import printable
from rayraft.workflows.engine.history import (
    ENTRY_OVERHEAD_BYTES,
    FLAG_REFERS_TO_ARGUMENTS,
    HISTORY_LIMIT_BYTES,
    HISTORY_WARNING_BYTES,
    HistoryEntry,
)
from rayraft.workflows.outcomes import spilled_files

PREVIEW_BYTES: Final = 8 << 10  # of each step's pickle
MAX_RESULT_LENGTH, MAX_ERROR_LENGTH = 200, 500  # characters
STEPS_PER_QUERY: Final = 500
MESSAGE: Final = "a message"


class Wait(NamedTuple):
    """Something that a run waits for, with the Unix time at which it is due, if known."""

    what: str
    until: float | None = None

    @classmethod
    def parse(cls, text: str) -> Wait:
        what, separator, when = text.rpartition(" at ")
        with suppress(ValueError):
            return cls(what, calendar.timegm(time.strptime(separator + when, TIME_FORMAT)))
        return cls(text)

    def __str__(self) -> str:
        return self.what if self.until is None else f"{self.what} at {format_time(self.until)}"


def waits_of(status: dict[str, Any]) -> list[Wait]:
    """Return what a run waits for, other than its running steps."""
    state = status["state"]
    if "paused" in status:
        return [Wait("`rayraft flows resume`")]
    if state == WAITING:
        return [Wait("a worker")]
    if state == LEFT:
        return [Wait("a client to request its result")]
    waits, until = [*map(Wait.parse, status.get("waits_for", ()))], status["until"]
    if until is not None and all(each.until != until // 1 for each in waits):
        waits.insert(0, Wait("a timer", until))
    if state == RESTING and not waits:  # a run that an older version suspended has no record of its waits
        return [Wait("the end of its backoff after a crash" if status["error"] else MESSAGE)]
    if status.get("cleaning_up") and not (waits or status["doing"]):
        return [Wait("its cleanup")]
    return waits


def run_status(handle: Handle, name: str) -> dict[str, Any] | None:
    """Return the stored status of a run. Return None if there is no such run, even if its mailbox remains."""
    status: dict[str, Any] | None = handle.runs(name, exact=True).get(name)
    return None if status is None or status["state"] == NOT_BEGUN else status


def run_warning(status: dict[str, Any]) -> str:
    has_ended = status["state"] in (DONE, FAILED, CANCELLED) and not status.get("cleaning_up")
    unread = status.get("unread_messages") if has_ended else 0
    warnings = _history_warning(status), f"it ended with {unread:,} unread message(s)" if unread else ""
    return "; ".join(filter(None, warnings))


def _history_warning(status: dict[str, Any]) -> str:
    if (size := status.get("history_bytes", 0) + status["steps"] * ENTRY_OVERHEAD_BYTES) < HISTORY_WARNING_BYTES:
        return ""
    return (
        f"its history takes {format_size(size)}, and the run stops at {format_size(HISTORY_LIMIT_BYTES)}: call "
        "rayraft.continue_as_new to start a new history"
    )


class RunRow(NamedTuple):
    """A workflow run, summarized for display in a table, an event or the web UI."""

    run: str
    state: str  # the display name
    since: float
    until: float | None
    steps: int
    at: str  # the steps in flight, or else the last completed step
    who: str  # the last line of the error, or else the worker process
    waits: list[Wait]
    warning: str

    @classmethod
    def from_summary(cls, run: str, summary: dict[str, Any]) -> RunRow:
        state, waits = summary["state"], waits_of(summary)
        if state == RESTING and waits == [Wait(MESSAGE)]:
            state = "waiting for a message"
        if "paused" in summary:
            state = "paused"
        elif state == CANCELLED and summary.get("cleaning_up"):
            state = "cancelling"
        elif state == CANCELLED and summary.get("cancelled_by") == TIMED_OUT:
            state = "timed out"
        if summary["doing"]:
            at = ", ".join(summary["doing"])
        elif summary.get("failed_at"):
            at = f"at {summary['failed_at']}"
        else:
            at = f"after {summary['last']}" if summary["last"] and state != DONE else ""
        who = summary["process"] if state == WORKING else summary["error"].strip().rpartition("\n")[2]
        if "paused" in summary:
            who = summary["paused"]
        elif summary.get("environment_replaced"):
            who = f"{who} (not in its original runtime environment)".lstrip()
        since, until, warning = summary["since"], summary["until"], run_warning(summary)
        return cls(run, state, since, until, summary["steps"], printable(at), printable(who), waits, warning)

    @property
    def time_in_state(self) -> str:
        return format_duration(max(0.0, time.time() - self.since))

    def cells(self) -> tuple[object, ...]:
        steps, waits = "all" if self.state == DONE else self.steps, printable(", ".join(map(str, self.waits)))
        return printable(self.run), self.state, self.time_in_state, steps, self.at, waits, self.who


class RunReport:
    """The status of one run, and its steps as the rows of `rayraft flows steps --json`."""

    def __init__(self, handle: Handle, name: str) -> None:
        """Raise BadConfiguration if the run does not exist."""
        if (status := run_status(handle, name)) is None:
            raise BadConfiguration(f"there is no run {name!r}: see `rayraft flows list {handle.name}`")
        self._handle, self._name, self.status = handle, name, describe_pause(status)
        self._pending_attempts: list[Any] = []
        self.step_count: int = status["steps"]

    def completed_steps(self, start: int, limit: int) -> list[dict[str, Any]]:
        """Return up to ``limit`` completed steps from the index ``start``, which counts from the end if negative."""
        self.step_count, page, self._pending_attempts = self._page(start, limit) or (0, [], [])
        first = max(0, self.step_count + start) if start < 0 else start
        return [self._completed_step(number, *step) for number, step in enumerate(page, first + 1)]

    def all_completed_steps(self) -> Iterator[dict[str, Any]]:
        start = 0
        while page := self.completed_steps(start, STEPS_PER_QUERY):
            yield from page
            if (start := start + len(page)) >= self.step_count:
                return

    def steps_in_flight(self) -> list[dict[str, Any]]:
        """Return the steps that are running or backing off. Call this after reading completed steps."""
        is_active = self.status["state"] in (WORKING, RESTING) or self.status.get("cleaning_up")
        retried = [_step_row(each[0], each) for each in self._pending_attempts] if is_active else []
        calls = {row["step"] for row in retried}
        return retried + [_step_row(call, None) for call in self.status["doing"] if call not in calls]

    @property
    def traceback(self) -> str:
        text = "\n".join(map(printable, self.status["error"].strip().split("\n")))
        return f"previous attempt: {text}" if text and self.status["state"] in (WORKING, WAITING) else text

    def _page(self, start: int, limit: int) -> Any:
        return self._handle.run_steps(self._name, start, limit, PREVIEW_BYTES)

    def _completed_step(
        self, number: int, call: str, header: bytes, well: bool, data: bytes, at: float, _size: int, attempt: Any
    ) -> dict[str, Any]:
        text = describe_outcome(HistoryEntry.load("", (call, header, well, data, at)))
        row = _step_row(call, attempt) | {"number": number, "well": well, "at": at + self.status["ahead"]}
        if attempt is None:  # only retries are reported
            row["attempt"] = 1
        return row | {"next_retry": None, "result": text if well else None, "error": None if well else text}


def _step_row(call: str, reported: Any) -> dict[str, Any]:
    _, attempt, error, next_retry = reported or (call, None, "", None)
    return {
        "number": None,
        "step": call,
        "well": None,
        "at": None,
        "result": None,
        "error": printable(error)[:MAX_ERROR_LENGTH] or None,
        "attempt": attempt,
        "next_retry": next_retry,
    }


def describe_outcome(entry: HistoryEntry) -> str:
    """Return a printable preview of a step's result or error. The entry's data may be truncated."""
    limit, note = MAX_RESULT_LENGTH if entry.succeeded else MAX_ERROR_LENGTH, ""
    if paths := spilled_files([entry.data]):
        return printable(f"<stored in {os.fsdecode(paths[0])}>")
    value = outline(entry.data)
    if entry.flags & FLAG_REFERS_TO_ARGUMENTS and is_kind(value, "tuple") and value.items:
        value, _, changes = padded(value, 3)
        if isinstance(changes, str):
            return printable(f"<not stored: {changes}>")[:limit]
        value = value if entry.succeeded else outline(value)
        note = " (changed its arguments)" if is_kind(changes, "list") and (changes.items or changes.is_cut) else ""
    elif entry.call.startswith(("sleep(", "receive(")) and type(value) is float and 1e9 < value < 1e10:
        note = f" ({format_time(value)})"  # the deadline
    return printable(preview(value, limit)) + note
