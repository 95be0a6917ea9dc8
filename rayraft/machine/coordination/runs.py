"""The stored record of a workflow run, and its possible states."""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from datetime import datetime, timezone
from itertools import islice
from typing import Any, Final, TypeAlias

from msgspec import Struct
from msgspec.structs import astuple, replace

from rayraft.machine.coordination.holdings import reopen_holdings

# (call description, call hash, whether it succeeded, result or error, completion time)
Step: TypeAlias = tuple[str, bytes, bool, bytes, float]
# (message hash, sending run, history key of the call or "" once the sender has finished that history)
SentMessage: TypeAlias = tuple[bytes, str, str]
WORKING, WAITING, LEFT, RESTING = "working", "waiting", "left", "resting"
DONE, FAILED, CANCELLED = "done", "failed", "cancelled"
NOT_BEGUN: Final = "not begun"  # shown for a name without a run
RUNS: Final = "flow/runs"  # the name of the primitive that holds all runs
NO_STORED_CODE: Final = b"-"  # placeholder for a function that only its own process can run
PAGE: Final = 8 << 20  # bytes of results per response
# Keys of history entries that are not steps: timers, messages and other decisions that a replay must repeat.
INTERNAL, CANCELLATION, ARGUMENTS, MAIL = "~", "~cancel", "~arguments", "~message:"
QUERY: Final = "~~"  # key prefix of a workflow's queries; as in a decision's key, the branch's path follows the tildes
# With the key of an entry appended, this marks the keys in `Run.again` as those of a mismatch at that entry.
MISMATCH: Final = "~mismatch:"
DISCARDED: Final = "discarded"  # the response to a cancelled run whose retry drops an unreadable outcome
# With the key of a step appended, the entry that counts its attempts. Unlike other entries, it is overwritten.
BACKOFF: Final = "~backoff:"
TIME_FORMAT: Final = " at %Y-%m-%dT%H:%M:%SZ"  # ends the description of a wait that has a time
REQUESTED, TIMED_OUT, BY_PARENT = "requested", "timeout", "parent"  # cancellation reasons
# Why a submission is rejected: the run has different arguments, or the caller must compare them or send its modules.
CONFLICT, UNSIGNED, NO_MODULES = "conflict", "unsigned", "no modules"
STALE: Final = "stale"  # also a rejection: the submitting workflow has lost its own run
NOTIFIED: Final = "+"  # the ticket suffix of workers that understand `Workflows.answer`
RECORDED_CALLS: Final = 2  # the first generation of replay rules that `Run.generation` stores
RECORDING: Final = f"g{RECORDED_CALLS}{NOTIFIED}"  # the ticket suffix of workers that know that generation
# The commands that `Coordinator.call_from_run` applies.
DEDUPLICATED_COMMANDS: Final = "put", "count_down", "meet", "retry", "drop", "forget", "resize"


def known_generation(ticket: str) -> int:
    """Return the highest `Run.generation` that a worker can replay."""
    return RECORDED_CALLS if ticket.endswith(RECORDING) else 0


def _message_hash(message: bytes) -> bytes:
    return hashlib.sha256(message).digest()


class Run(Struct):
    """One workflow run. Nodes never unpickle its payloads. Like a `PrimitiveState`, it is stored by field position."""

    again: tuple[Sequence[str], bool] = (), True  # steps to repeat after a failure; if False, only on an explicit retry
    begun: int = 0  # attempts since its last completed step
    code: bytes = b""  # the function with its arguments
    doing: list[str] = []  # descriptions of the long-running steps in flight
    former: bytes = b""  # the code before the last edit
    kept: bool = False  # whether a worker pool serves it
    listens: bool = False  # whether a message resumes it
    mail: list[bytes] | deque[bytes] = []  # a deque once a message is read, because an empty one is ten times as large
    outcome: tuple[str, bytes] | None = None  # (final state, result or error)
    since: float = 0.0  # when it last completed a step or changed workers
    steps: dict[str, Step] = {}
    ticket: str = ""  # the ticket of its current worker
    token: int = 0  # that worker's fencing token
    until: float | None = None  # the wall-clock time at which it resumes
    signature: bytes = b""  # a hash of its arguments
    modules: Sequence[str] = ()  # the hashes of the module sources that its code needs
    internal: int = 0  # how many of ``steps`` are `INTERNAL`
    parent: str = ""  # the run that created it and cancels it
    # The runs that it has submitted or awaited. One that it created maps to the length of its history at that time.
    children: dict[str, int | None] = {}
    again_children: Sequence[str] = ()  # the runs to retry together with ``again``
    cancel: str = ""  # the cancellation reason; without an outcome, cleanup is pending
    resumes: bool = False  # whether it is retried as soon as its cleanup ends
    timeout: float = 0.0
    timer: int = 0  # enforces the timeout
    dependents: dict[str, None] = {}  # the runs that have it among their ``children``
    awaits: dict[str, None] = {}  # the runs whose end resumes it
    held_by: str = ""  # the retried parent that has yet to supply its current code, or to reacquire its locks
    revision: int = 0  # orders the versions of code; a child inherits that of its parent
    askers: dict[str, None] = {}  # its tickets in `Scheduling.asking`
    receivers: dict[str, None] = {}  # its tickets in `Scheduling.listeners`
    size: int = 0  # the bytes of data in ``steps``
    attempts: dict[str, Sequence[Any]] = {}  # what its workers have reported about retried steps, by history key
    waits: Sequence[str] = ()  # what its current worker waits for
    generation: int = 0  # of its replay rules: that of the worker that began its history
    replies: dict[str, Sequence[Any]] = {}  # the hash and reply of each applied but unrecorded call, by history key
    unread: int = 0  # how many messages it had not received when it ended
    # The runs whose failure it had seen when it failed. None if its worker has not reported them.
    observed_failures: Sequence[str] | None = None
    requests: dict[str, str] = {}  # the locks and queues that it waits for, by history key
    jobs: dict[str, Sequence[Any]] = {}  # the fields of each `KeptJob`, by the history key of its request
    returned: dict[str, Any] = {}  # the IDs under which its cancellation has requeued jobs, by the same key
    senders: list[SentMessage] = []  # the messages from the runs of its own family, including itself
    mailed: dict[str, None] = {}  # the deleted runs whose mailboxes may have its messages

    def can_execute(self, ticket: str) -> bool:
        """Return whether a worker knows the run's replay rules. An older one would repeat recorded calls."""
        return self.generation <= known_generation(ticket)

    def dump(self) -> tuple[Any, ...]:
        return astuple(self if type(self.mail) is list else replace(self, mail=[*self.mail]))

    def next_message(self) -> bytes:
        """Remove and return the oldest message."""
        if not isinstance(self.mail, deque):
            self.mail = deque(self.mail)
        return self.mail.popleft()

    def return_messages(self, messages: Sequence[bytes]) -> None:
        """Put messages back in front of the unread ones."""
        for message in reversed(messages):
            self.mail.insert(0, message)

    def fetched_messages(self) -> dict[str, bytes]:
        """Return the messages in the history, by key."""
        return {key: step[3] for key, step in self.steps.items() if key.startswith(MAIL)} if self.internal else {}

    def received_messages(self, start: int = 0) -> set[str]:
        """Return the keys of the messages that the `receive` calls from the entry ``start`` on refer to."""
        steps = islice(self.steps.values(), start, None)
        # In the oldest histories, the entry holds a pickle, which matches no key.
        return {data.decode(errors="replace") for call, _, well, data, _ in steps if well and call == "receive()"}

    def unread_mail(self, unchecked: Collection[str] = ()) -> list[bytes]:
        """Return the messages that the workflow has not received, and those whose keys are ``unchecked``."""
        fetched = self.fetched_messages()
        read = self.received_messages() - {*unchecked} if fetched else set()
        return [*(message for key, message in fetched.items() if key not in read), *self.mail]

    def note_sender(self, message: bytes, sender: str, key: str) -> None:
        self.senders.append((_message_hash(message), sender, key))

    def withdraw_messages(self, is_resent: Callable[[str, str], bool]) -> None:
        """Remove the queued messages that a relative will send again, as judged by its name and the call's key."""
        withdrawn = Counter(digest for digest, sender, key in self.senders if is_resent(sender, key))
        if not withdrawn:
            return
        self.senders = [each for each in self.senders if not is_resent(*each[1:])]
        queued, self.mail = self.mail, []
        for message in queued:
            if withdrawn[digest := _message_hash(message)]:
                withdrawn[digest] -= 1
            else:
                self.mail.append(message)

    def consume_inputs(self, name: str) -> None:
        """Let go of the jobs and read messages of a function that has returned or called ``continue_as_new``."""
        self.jobs, self.returned = {}, {}
        if self.senders:
            queued = {*map(_message_hash, self.mail)}
            self.senders = [
                (digest, sender, "" if sender == name else key)  # the next history uses the same keys
                for digest, sender, key in self.senders
                if digest in queued
            ]

    def keep_steps(self, steps: dict[str, Step]) -> None:
        """Replace the run's history. Dropped steps, and those of an ended run, count attempts anew."""
        steps = reopen_holdings(self.steps, steps)
        reset = {BACKOFF + key for key in self.steps if key not in steps}
        if self.outcome is not None:
            reset = {key for key in steps if key.startswith(BACKOFF)}
        self.replace_steps({key: step for key, step in steps.items() if key not in reset})

    def replace_steps(self, steps: dict[str, Step]) -> None:
        """Make exactly these entries the run's history, and update what refers to it."""
        if self.children:
            dropped = [at for at, key in enumerate(self.steps) if key not in steps]
            self.children = {name: at and at - bisect_left(dropped, at) for name, at in self.children.items()}
        self.steps, self.internal = steps, sum(key.startswith(INTERNAL) for key in steps)
        self.size = sum(len(step[3]) for step in steps.values())
        self.attempts = {key: each for key, each in self.attempts.items() if key in steps}
        self.returned = {key: each for key, each in self.returned.items() if key in steps}

    def store_backoff(self, key: str, step: Step) -> None:
        previous, self.steps[key] = self.steps.get(key), step
        self.internal += previous is None
        self.size += len(step[3]) - (len(previous[3]) if previous else 0)

    def pending_retries(self) -> list[str]:
        """Describe the next attempt of each step that is backing off."""
        return [
            f"attempt {attempt + 1} of {call}{datetime.fromtimestamp(due, timezone.utc):{TIME_FORMAT}}"
            for key, (call, attempt, _, due) in self.attempts.items()
            if due is not None and key not in self.steps
        ]

    def replace_code(self, code: bytes, revision: int) -> None:
        self.code, self.former, self.revision = code, (self.former or self.code) if self.steps else b"", revision

    @property
    def executing_revision(self) -> int:
        """The revision that its worker executes, which may predate ``code``. An application executes its own code."""
        return min(self.revision, self.token) if self.kept else self.token

    @property
    def is_cleaning_up(self) -> bool:
        return bool(self.cancel) and self.outcome is None

    @property
    def has_partial_cleanup(self) -> bool:
        """Whether a retry keeps the record of a cancellation, so that the cleanup must finish first."""
        return bool(self.cancel and {*self.cancellations()} - {*self.again[0]})

    @property
    def unread_messages(self) -> int:
        """The count that users see. A run that ended under an earlier version has only its ``mail``."""
        return (self.unread if self.outcome else 0) or len(self.mail)

    def cancellations(self) -> list[str]:
        """Return the keys of the entries that record where the workflow observed its cancellation."""
        return [key for key in self.steps if key.startswith(CANCELLATION)]

    @property
    def mismatch(self) -> list[str]:
        """The `MISMATCH` marker in ``again``, if any. In an unfinished run, an operator has agreed to drop its keys."""
        return [key for key in self.again[0] if key.startswith(MISMATCH)]

    def first_call(self, keys: Iterable[str]) -> str:
        """Return the recorded function call of the first workflow step among these history keys."""
        return next((self.steps[key][0] for key in keys if key in self.steps and not key.startswith(INTERNAL)), "")

    def step_page(self, start: int, limit: int, max_bytes: int) -> list[Any]:
        """Return the number of steps, ``limit`` of them from ``start``, and the attempts of those without an outcome.

        A negative ``start`` counts from the end. Each step is a `Step` with only the first ``max_bytes`` of its data,
        followed by the data's size and the step's reported attempt. The data of a `receive` call is its message.
        """
        count, page = len(self.steps) - self.internal, []
        start = max(0, count + start) if start < 0 else start
        for key in islice((key for key in self.steps if not key.startswith(INTERNAL)), start, start + limit):
            call, mark, well, data, at = self.steps[key]
            if data.startswith(MAIL.encode()) and data.decode() in self.steps:
                data = self.steps[data.decode()][3]
            page.append([call, mark, well, data[:max_bytes], at, len(data), self.attempts.get(key)])
        return [count, page, [each for key, each in self.attempts.items() if key not in self.steps]]

    def page(self, start: int) -> list[tuple[str, Step]]:
        """Return the history entries from ``start``, up to about `PAGE` bytes."""
        steps, size = list[tuple[str, Step]](), 0
        for key, step in islice(self.steps.items(), start, None):
            size += len(step[3])
            if size > PAGE and steps:
                break
            steps.append((key, step))
        return steps
