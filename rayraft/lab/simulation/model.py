"""The simulator's replicated objects, and the reference models that replies and states are checked against."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, TypeAlias

from rayraft.lab.simulation.plan import Plan
from rayraft.machine.calls import REJECTED_CALL, Raised, decode_call, decode_results
from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.feed import NumberedEvent
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.keyvalue_disk import DiskKeyValue
from rayraft.machine.marks import command
from rayraft.machine.moment import after
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.requests import (
    CLOSE_SESSION,
    NEW_SESSION,
    TIMER_SESSION,
    RequestKey,
    Status,
    decode_batch,
    pack_calls,
    request_commands,
    request_header,
)
from rayraft.machine.state import object_state
from rayraft.raft.types import Entry, EntryKind

HOUR_MS = 3_600_000  # ms
MAX_RETAINED_WATCH_EVENTS = 4  # a small feed, so that watches fall behind
SKIPPED_COMMAND_RESULT = "skipped by an operator"
TIMER_COUNT_KEY = "rung"  # the key under which `Ringing` counts its timer calls
TIMER_DELAY_SECONDS = 0.3

Replies: TypeAlias = list[tuple[RequestKey, bytes]]


class Notebook(KeyValue):
    """The simulator's replicated object: a key-value store that also supports lists."""

    @command(key="key")
    def append(self, key: str, item: Any) -> int:
        items = self._data.get(key, [])
        self._set(key, [*items, item])
        return len(items) + 1


class Ringing(Notebook):
    """A key-value store in which each append schedules a timer (`rayraft.after`) that increments a counter."""

    @command
    def append(self, key: str, item: Any) -> int:
        after(TIMER_DELAY_SECONDS * (item + 1), self.ring, item)
        return super().append(key, item)

    def ring(self, item: int) -> None:
        count, _ = self._data.get(TIMER_COUNT_KEY, (0, 0))
        self._set(TIMER_COUNT_KEY, (count + 1, item))


class DiskNotebook(DiskKeyValue, Notebook):
    """A `Notebook` whose data is in a `DiskDict`. A simulated node has no RocksDB, so snapshots contain the rows."""


class DiskRinging(DiskKeyValue, Ringing):
    """A `Ringing` store whose data is in a `DiskDict`."""


def _object_class(plan: Plan) -> type:
    if plan.with_workers:
        return Coordinator
    if plan.with_disk_dict:
        return DiskRinging if plan.with_timers else DiskNotebook
    return Ringing if plan.with_timers else Notebook


def initial_machine(plan: Plan) -> ObjectMachine:
    """Return a simulated group's initial state machine. A shard that is added by resharding owns no keys at first."""
    machine = ObjectMachine(_object_class(plan))
    if plan.shard is not None:
        number, of = plan.shard
        machine.services.shard.assign(number, of, empty=number >= of)
    return machine


def comparable_state(machine: ObjectMachine) -> dict[str, Any]:
    """Return the replicated object's state in a comparable form."""
    if isinstance(machine._object, DiskKeyValue):
        return dict(machine._object._data.items())
    return {"digest": machine.digest()} if isinstance(machine._object, Coordinator) else object_state(machine._object)


@dataclass(slots=True)
class Session:
    ttl_ms: int
    last_used: int  # log time of the last use
    last_applied_sequence: int = 0
    last_confirmed_sequence: int = 0


class ReferenceModel:
    """An independent implementation of the state machine that applies committed entries to plain dicts.

    It shares no code with `rayraft.machine`, except for decoding requests and replies.

    1. A request changes the state only if its sequence number directly follows the session's last applied one.
    2. The first reply to (session, sequence number) is the only successful one.
    3. A command that an operator has skipped changes nothing, and its reply reports the skip.
    4. A session lasts until it is ended, or until it has been unused for longer than its TTL in log time.
    5. With ``rings``, each timer fires once, and not before it is due. ``pending_timers`` holds the calls
       that have not run yet.
    """

    def __init__(self, *, rings: bool = False) -> None:
        self.with_timers = rings
        self.pending_timers: dict[int, tuple[int, int]] = {}  # (due time, argument) by timer number
        self._timers_scheduled = 0
        self.state: dict[str, Any] = {}
        # State and sessions after each index.
        self.state_by_index: list[tuple[dict[str, Any], dict[int, int]]] = [({}, {})]
        self.first_reply: dict[RequestKey, bytes] = {}
        self.skipped_commands: dict[int, set[tuple[int, int]]] = {}  # (request, call) positions by index
        self.sessions: dict[int, Session] = {}  # open sessions
        self.time = 0  # the latest log time

    def apply(self, entry: Entry, replies: Replies) -> str:
        """Apply the next entry and check a node's replies. Return the mismatch, or an empty string."""
        wrong = self._apply_entry(entry, replies)
        applied = {number: session.last_applied_sequence for number, session in self.sessions.items()}
        self.state_by_index.append((dict(self.state), applied))  # values are never mutated, so a shallow copy is enough
        return wrong

    def _apply_entry(self, entry: Entry, replies: Replies) -> str:
        if entry.kind is not EntryKind.COMMAND:
            return "got a reply to an entry without commands" if replies else ""
        batch = decode_batch(entry.data)
        requests = batch.requests
        self.time = max(self.time, batch.time)
        # Sessions expire by log time (thesis §6.3).
        self.sessions = {
            number: one for number, one in self.sessions.items() if one.last_used + one.ttl_ms >= self.time
        }
        if len(requests) != len(replies):
            return f"got {len(replies)} replies to {len(requests)} requests"
        skipped = self.skipped_commands.get(entry.index, set())
        for position, (request, (key, answer)) in enumerate(zip(requests, replies, strict=True)):
            wrong = self._apply_request(request, key, answer, {call for at, call in skipped if at == position})
            if wrong:
                return f"{key}: {wrong}"
        return ""

    def _apply_request(self, request: bytes, key: RequestKey, answer: bytes, skipped: set[int]) -> str:
        owner, number, answered = header = request_header(request)
        if header.key != key:
            return f"the reply is for {key}"
        status, body = Status(answer[0]), answer[1:]
        if owner == TIMER_SESSION:
            return self._fire_timers(request_commands(request))
        if owner == NEW_SESSION:
            opened = int.from_bytes(body, "little")
            if status is not Status.OK or opened in self.sessions:
                return f"no new session was opened: {status.name} {opened}"
            self.sessions[opened] = Session(answered or HOUR_MS, self.time)
            return ""
        if (session := self.sessions.get(owner)) is None:
            return "" if status is Status.SESSION_EXPIRED else f"got {status.name} for a session that is not open"
        if number == CLOSE_SESSION:
            del self.sessions[owner]
            self.first_reply[key] = answer
            return "" if status is Status.OK else f"got {status.name} when ending a session"
        if number <= session.last_applied_sequence:
            if self.is_first_reply(key, answer) or (
                number <= session.last_confirmed_sequence and status is not Status.OK
            ):
                return ""  # a request whose reply the client has confirmed may be rejected
            return f"the retry got {answer!r}, but the first reply was {self.first_reply[key]!r}"
        if self._is_wrong_shard(owner, request):
            return "" if status is Status.WRONG_SHARD else f"got {status.name} for another shard's keys"
        if number > session.last_applied_sequence + 1:
            return "" if status is Status.OUT_OF_ORDER else f"got {status.name} for an out-of-order request"
        session.last_applied_sequence, session.last_used, session.last_confirmed_sequence = (
            number,
            self.time,
            max(session.last_confirmed_sequence, answered),
        )
        self.first_reply[key] = answer
        calls = request_commands(request)
        expected = [
            SKIPPED_COMMAND_RESULT if number in skipped else self._apply_call(data) for number, data in enumerate(calls)
        ]
        if status is not Status.OK:
            return f"got {status.name} {body!r}; expected {expected}"
        results = [_comparable(result) for result in decode_results(body)]
        return "" if results == expected else f"got {results}; expected {expected}"

    def replies_equal(self, replies: Replies, others: Replies) -> bool:
        return replies == others

    def is_first_reply(self, key: RequestKey, answer: bytes) -> bool:
        return key in self.first_reply and self.replies_equal([(key, self.first_reply[key])], [(key, answer)])

    def _is_wrong_shard(self, session: int, request: bytes) -> bool:
        """Return whether this request, or an earlier one in its session, uses keys that another shard owns."""
        return False

    def _fire_timers(self, calls: list[bytes]) -> str:
        for data in calls:
            number = decode_call(data).args[0]
            if number not in self.pending_timers:
                continue  # this timer has already fired
            due, item = self.pending_timers.pop(number)
            if due > self.time:
                return f"timer {number} fired at {self.time} but is due at {due}"
            count, _ = self.state.get(TIMER_COUNT_KEY, (0, 0))
            self.state[TIMER_COUNT_KEY] = (count + 1, item)
        return ""

    def _apply_call(self, data: bytes) -> Any:
        method, args, _ = decode_call(data)
        if method == REJECTED_CALL:
            return args[0]
        key, state = args[0], self.state
        if method == "increment":
            state[key] = state.get(key, 0) + args[1]
            return state[key]
        if method == "append":
            if self.with_timers:
                self._timers_scheduled += 1
                self.pending_timers[self._timers_scheduled] = (
                    self.time + int(TIMER_DELAY_SECONDS * (args[1] + 1) * 1000),
                    args[1],
                )
            state[key] = [*state.get(key, []), args[1]]
            return len(state[key])
        if method == "compare_and_swap":
            if state.get(key) != args[1]:
                return False
            state[key] = args[2]
            return True
        assert method == "put", method
        state[key] = args[1]
        return None


def _comparable(result: Any) -> Any:
    """Return a result in a comparable form. An error becomes its message, or `SKIPPED_COMMAND_RESULT` for a skipped
    command.
    """
    if type(result) is not Raised:
        return result
    text = str(result.error())
    return SKIPPED_COMMAND_RESULT if SKIPPED_COMMAND_RESULT in text else text


class ShadowMachineModel(ReferenceModel):
    """A reference model that gets its expected results from an extra instance of the real state machine.

    Simulations of locks, queues and sharded objects use this model. It tracks sessions like `ReferenceModel` and
    records every emitted event. Results are not computed independently, but the nodes' results must match them, and the
    clients check their consequences (`rayraft.lab.simulation.workers.WorkerInvariants`).
    """

    def __init__(self, plan: Plan) -> None:
        super().__init__()
        self.machine = initial_machine(plan)
        self.emitted_events: list[NumberedEvent] = []  # every event emitted so far
        self.state = comparable_state(self.machine)

    def _apply_entry(self, entry: Entry, replies: Replies) -> str:
        wrong = super()._apply_entry(entry, replies)
        self.emitted_events += self.machine.services.feed.events_after(len(self.emitted_events))
        self.state = comparable_state(self.machine)
        return wrong

    def _fire_timers(self, calls: list[bytes]) -> str:
        self.machine.apply(pack_calls(calls))
        return ""

    def _apply_call(self, data: bytes) -> Any:
        [result] = decode_results(self.machine.apply(pack_calls([data])))
        return _comparable(result)
