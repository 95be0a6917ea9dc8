"""The reference models that replies and states are checked against."""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

from msgspec.structs import replace

from rayraft.errors import UpgradeFailed
from rayraft.lab.simulation.images import History, State
from rayraft.lab.simulation.machines import comparable_state, initial_machine
from rayraft.lab.simulation.objects import TIMER_COUNT_KEY, TIMER_DELAY_SECONDS
from rayraft.lab.simulation.plan import Feature, Plan
from rayraft.machine.api.change_feed import NumberedEvent
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.api.guards import NOT_READY_MESSAGE
from rayraft.machine.archive_state import ArchiveState, Attach, decode_control
from rayraft.machine.calls import KEYED_CALL_METHOD, REJECTED_CALL, Raised, decode_call, decode_results
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.protocol import Replies
from rayraft.machine.sharding.shard import Elsewhere
from rayraft.machine.streamed_queries import STREAMED_QUERY
from rayraft.machine.wire.requests import (
    ARCHIVE_SESSION,
    CLOSE_SESSION,
    NEW_SESSION,
    TIMER_SESSION,
    CommandBatch,
    RequestKey,
    Status,
    decode_batch,
    pack_calls,
    request_commands,
    request_header,
    request_packet,
)
from rayraft.raft.types import Entry, EntryKind

HOUR_MS = 3_600_000  # ms
SKIPPED_COMMAND_RESULT = "skipped by an operator"
REFUSED_UPGRADE_RESULT = "upgrade refused"
_DECLINED = object()  # in place of the result of a streamed query


@dataclass(slots=True)
class Session:
    ttl_ms: int
    last_used: int  # log time of the last use
    last_applied_sequence: int = 0
    last_confirmed_sequence: int = 0


class ReferenceModel:
    """An independent implementation of the state machine that applies committed entries to plain dicts.

    It shares no code with `rayraft.machine`, except for decoding requests and replies, and the archive's state.

    1. A request changes the state only if its sequence number directly follows the session's last applied one.
    2. The first reply to (session, sequence number) is the only successful one.
    3. A command that an operator has skipped changes nothing, and its reply reports the skip.
    4. A session lasts until it is ended, or until it has been unused for longer than its TTL in log time.
    5. Each timer fires once, and not before it is due. ``pending_timers`` holds the calls that have not run yet.
    6. A fenced group runs none of the object's commands.
    7. A command with a known idempotency key changes nothing, and has the first result.
    8. A streamed query sees exactly the calls before it. If it is declined, no later call of its request runs.
    """

    def __init__(self, plan: Plan) -> None:
        self._has_timers = plan.has(Feature.TIMERS)
        self._has_shards = plan.has(Feature.SHARDS)
        self.pending_timers: dict[int, tuple[int, int]] = {}  # (due time, argument) by timer number
        self._timers_scheduled = 0
        self._fragments = b""
        self._data: dict[str, Any] = {}
        self._results_by_key: dict[str, Any] = {}
        self.version = 0  # the number of upgrades
        self.archive = ArchiveState()
        self.first_reply: dict[RequestKey, bytes] = {}
        self.index_by_request: dict[RequestKey, int] = {}
        self.skipped_commands: dict[int, set[tuple[int, int]]] = {}  # (request, call) positions by index
        self.sessions: dict[int, Session] = {}  # open sessions
        self.time = 0  # the latest log time

    @property
    def data(self) -> dict[str, Any]:
        return dict(self._data)  # values are never mutated, so a shallow copy is enough

    def state(self, replies: Replies, last_token: int) -> State:
        sessions = {number: session.last_applied_sequence for number, session in self.sessions.items()}
        return State(self.data, self.version, sessions, self.archive.fenced, last_token, replies)

    def apply(self, entry: Entry, replies: Replies) -> str:
        """Apply the next entry and check a node's replies. Return the mismatch, or an empty string."""
        if entry.kind is not EntryKind.COMMAND:
            return "got a reply to an entry without commands" if replies else ""
        batch = decode_batch(entry.data)
        if not isinstance(fragment := batch.requests, list):
            self._fragments = (self._fragments if fragment.offset else b"") + fragment.data
            batch = replace(batch, requests=[self._fragments] if len(self._fragments) == fragment.total else [])
        return self._apply_batch(entry.index, batch, replies)

    def _apply_batch(self, index: int, batch: CommandBatch, replies: Replies) -> str:
        requests = batch.whole_requests
        self.time = max(self.time, batch.time)
        # Sessions expire by log time (thesis §6.3).
        self.sessions = {
            number: one for number, one in self.sessions.items() if one.last_used + one.ttl_ms >= self.time
        }
        if len(requests) != len(replies):
            return f"got {len(replies)} replies to {len(requests)} requests"
        skipped = self.skipped_commands.get(index, set())
        for position, (request, (key, answer)) in enumerate(zip(requests, replies, strict=True)):
            wrong = self._apply_request(request, key, answer, {call for at, call in skipped if at == position})
            if wrong:
                return f"{key}: {wrong}"
            if key in self.first_reply:
                self.index_by_request.setdefault(key, index)
        return ""

    def _apply_request(self, request: bytes, key: RequestKey, answer: bytes, skipped: set[int]) -> str:
        owner, number, answered = header = request_header(request)
        if header.key != key:
            return f"the reply is for {key}"
        status, body = Status(answer[0]), answer[1:]
        if owner == TIMER_SESSION:
            return self._fire_timers(request_commands(request))
        if owner == ARCHIVE_SESSION:
            self.archive.apply(control := decode_control(request))
            if isinstance(control, Attach) and control.restored:
                self.sessions = {}
            return ""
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
        session.last_applied_sequence = number
        session.last_used = self.time
        session.last_confirmed_sequence = max(session.last_confirmed_sequence, answered)
        self.first_reply[key] = answer
        calls = request_commands(request)
        lazy_results = (
            SKIPPED_COMMAND_RESULT if number in skipped else self._apply_call(data) for number, data in enumerate(calls)
        )
        expected = [*takewhile(lambda result: result is not _DECLINED, lazy_results)]
        if status is not Status.OK:
            return f"got {status.name} {body!r}; expected {expected}"
        results = [comparable_result(result) for result in decode_results(body)]
        return "" if results == expected else f"got {results}; expected {expected}"

    def is_first_reply(self, key: RequestKey, answer: bytes) -> bool:
        return key in self.first_reply and self.replies_equal([(key, self.first_reply[key])], [(key, answer)])

    def replies_equal(self, replies: Replies, others: Replies) -> bool:
        return replies == others or [*map(self._comparable, replies)] == [*map(self._comparable, others)]

    def _comparable(self, reply: tuple[RequestKey, bytes]) -> Any:
        """Decode a reply only if its bytes may differ: by an error's traceback, or by the pickle of moved values."""
        key, answer = reply
        if answer[0] != Status.OK or len(answer) < 2 or key[0] == NEW_SESSION:
            return reply
        results = decode_results(answer[1:])
        return (key, [*map(comparable_result, results)]) if self._has_shards or Raised in map(type, results) else reply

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
            count, _ = self._data.get(TIMER_COUNT_KEY, (0, 0))
            self._data[TIMER_COUNT_KEY] = (count + 1, item)
        return ""

    def _apply_call(self, data: bytes) -> Any:
        method, args, _ = decode_call(data)
        if method == REJECTED_CALL:
            return args[0]
        if method == UPGRADE_COMMAND:
            self.version += (is_current := args[0] == self.version)
            return self.version if is_current else REFUSED_UPGRADE_RESULT
        if method == STREAMED_QUERY:
            return self._data.get(args[1]) if args[0] == "get" and not self.archive.fenced else _DECLINED
        if self.archive.fenced or method == "draw_token":
            return self.archive.fenced or None
        if method == KEYED_CALL_METHOD:
            if args[1] not in self._results_by_key:
                self._results_by_key[args[1]] = self._apply_call(args[-1])
            return self._results_by_key[args[1]]
        key, state = args[0], self._data
        if method == "increment":
            state[key] = state.get(key, 0) + args[1]
            return state[key]
        if method == "take":
            if not state.get(key):
                return NOT_READY_MESSAGE
            state[key] -= 1
            return state[key]
        if method == "append":
            if self._has_timers:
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


def comparable_result(result: Any) -> Any:
    """Return a result in a form that does not depend on where an error was raised."""
    if type(result) is not Raised:
        return result
    if isinstance(error := result.error(), UpgradeFailed):
        return REFUSED_UPGRADE_RESULT
    return SKIPPED_COMMAND_RESULT if SKIPPED_COMMAND_RESULT in str(error) else str(error)


class ShadowMachineModel(ReferenceModel):
    """A reference model that gets its expected results from an extra instance of the real state machine.

    Coordinators and shards use this model. It tracks sessions like `ReferenceModel` and records every emitted event.
    Results are not computed independently, but the nodes' results must match them, and the clients check their
    consequences. ``on_move`` is called whenever keys move into or out of the shard.
    """

    def __init__(self, plan: Plan) -> None:
        super().__init__(plan)
        self.machine = initial_machine(plan)
        self.shard = self.machine.services.shard
        self.emitted_events: list[NumberedEvent] = []  # every event emitted so far
        self.on_move: Callable[[], None] = lambda: None
        self._rejected_sessions: set[int] = set()
        self._cached_data: dict[str, Any] | None = None

    @property
    def data(self) -> dict[str, Any]:
        if self._cached_data is None:
            self._cached_data = comparable_state(self.machine)
        return self._cached_data

    def _apply_batch(self, index: int, batch: CommandBatch, replies: Replies) -> str:
        before = self.shard.last_move, self.shard.phase
        APPLY_CONTEXT.time, APPLY_CONTEXT.bootstrap_time = max(self.time, batch.time), batch.founded
        APPLY_CONTEXT.rules = batch.rules
        wrong = super()._apply_batch(index, batch, replies)
        self.emitted_events += self.machine.services.feed.events_after(len(self.emitted_events))
        self.version = self.machine.version
        if (self.shard.last_move, self.shard.phase) != before:
            self.machine.mover.check()
            self.on_move()
        return wrong

    def _is_wrong_shard(self, session: int, request: bytes) -> bool:
        if self.shard.owned_slots is not None and session not in self._rejected_sessions:
            try:
                self.machine.decode_packet_calls(request_packet(request))
            except Elsewhere:
                self._rejected_sessions.add(session)
        return session in self._rejected_sessions

    def _fire_timers(self, calls: list[bytes]) -> str:
        self._run(calls)
        return ""

    def _apply_call(self, data: bytes) -> Any:
        results = decode_results(self._run([data]))
        return comparable_result(results[0]) if results else _DECLINED

    def _run(self, calls: list[bytes]) -> bytes:
        self._cached_data = None
        self.machine.reject_calls(self.archive.fenced)
        return self.machine.apply(pack_calls(calls))


def model_after(plan: Plan, history: History) -> ReferenceModel:
    """Return the model of a group that has applied ``history``."""
    has_shadow = plan.has(Feature.COORDINATION) or plan.has(Feature.SHARDS)
    model = ShadowMachineModel(plan) if has_shadow else ReferenceModel(plan)
    model.skipped_commands = history.skipped_commands
    for entry, state in zip(history.entries, history.states[1:], strict=False):
        model.apply(entry, state.replies)
        if state.is_backup:
            model.sessions, model.archive = {}, ArchiveState()
    if not history.states:
        history.states.append(model.state([], 0))
    return model
