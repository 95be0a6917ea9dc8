"""Put woken commands into the log in the order of their turns, in whatever order their requests arrive."""

from collections import defaultdict, deque
from dataclasses import dataclass
from functools import partial
from itertools import pairwise

import msgspec

from rayraft.machine.api.guards import NOT_READY_MESSAGE
from rayraft.machine.calls import REJECTED_CALL, encode_call
from rayraft.machine.guarded_calls import GuardedCall, GuardedCalls
from rayraft.machine.wire.requests import (
    SESSION_ID_BYTES,
    Status,
    count_calls,
    pack_calls,
    replace_request_commands,
    request_commands,
    request_header,
)
from rayraft.raft.reads import FOREVER
from rayraft.replica.admission import Admission, ReplyCallback
from rayraft.replica.queries.waiters import WaiterHandler
from rayraft.replica.queries.waiting_lines import EXCLUSIVE_SECONDS, MethodLines, Turn
from rayraft.util.buffers import LARGE_BYTES

_NOT_READY_CALL = encode_call(REJECTED_CALL, (NOT_READY_MESSAGE,), {})
type QueuedRequest = tuple[bytes, ReplyCallback]


@dataclass(slots=True, eq=False)
class Claim:
    """A request that appears to carry the commands of these turns."""

    queued: QueuedRequest
    turns: list[Turn]

    @property
    def expires_at(self) -> float:
        return self.turns[0].round.started_at + EXCLUSIVE_SECONDS

    def must_wait(self, now: float, previous: Turn | None = None) -> bool:
        """Return whether an earlier turn is still open, other than ``previous``, which is about to be logged."""
        first = self.turns[0]
        if first.is_void or first not in first.round.turns or now >= self.expires_at:
            return False
        return not _may_follow(previous, first)


@dataclass(slots=True, eq=False)
class Newcomer:
    """A request whose only command has no turn, and has found a line that is being served.

    The line will probably be gone in a moment. If the command joined it instead, so would every later one, and the
    callers would keep each other waiting although the guard is true.
    """

    queued: QueuedRequest
    lines: MethodLines
    digest: bytes
    expires_at: float

    def must_wait(self, now: float) -> bool:
        return now < self.expires_at and self.lines.is_moving(self.digest, now)


class TurnOrder:
    """Keeps a command from overtaking an equal one that waits.

    A woken command may find its guard false. The next one is then safe only directly behind it, where nothing can have
    made the guard true in between.

    1. A woken command is logged only as the first open turn of its round, or directly after the turn before it. Every
       other call that has a line is logged as "not ready". `hold_back` enforces this alone.
    2. `arrange` delays a request so that it passes that test, for at most `EXCLUSIVE_SECONDS`. Each delayed request is
       in ``delayed`` until `take_delayed` returns it.
    """

    def __init__(self, waiters: WaiterHandler, guarded: GuardedCalls, admission: Admission) -> None:
        self._waiters = waiters
        self._guarded = guarded
        self._admission = admission
        self.delayed: list[Claim | Newcomer] = []
        self._deadlines: dict[bytes, float] = {}  # of the newcomers in the last `arrange`, by request
        self.next_due = FOREVER

    # --- delaying early requests --------------------------------------------------------------------------------------

    def arrange(self, requests: list[QueuedRequest], now: float) -> list[QueuedRequest]:
        """Return the requests to propose now. Those with turns come last, in order, and early ones are delayed."""
        others = self.take_delayed() + requests
        in_turn: list[QueuedRequest] = []
        for name, lines in self._waiters.methods.items():
            claims, others = self._find_claims(name.encode(), lines, others)
            previous: Turn | None = None
            for claim in claims:
                if claim.must_wait(now, previous):
                    self._delay(claim)
                else:
                    in_turn.append(claim.queued)
                    previous = claim.turns[-1]
        return self._without_newcomers(others, now) + in_turn

    def _delay(self, early: Claim | Newcomer) -> None:
        self.delayed.append(early)
        self.next_due = min(self.next_due, early.expires_at)

    def _without_newcomers(self, requests: list[QueuedRequest], now: float) -> list[QueuedRequest]:
        deadlines = self._deadlines
        self._deadlines = {}
        others = []
        for queued in requests:
            request = queued[0]
            guarded = self._load_if_new_to_line(request)
            if guarded is not None:
                lines = self._waiters.methods[guarded.call.method]
                newcomer = Newcomer(queued, lines, guarded.digest, deadlines.get(request, now + EXCLUSIVE_SECONDS))
                if newcomer.must_wait(now):
                    self._deadlines[request] = newcomer.expires_at
                    self._delay(newcomer)
                    continue
            others.append(queued)
        return others

    def _load_if_new_to_line(self, request: bytes) -> GuardedCall | None:
        """Decode a request's only command if it has a line. A session with waiters is exempt: it could miss a turn."""
        if len(request) > LARGE_BYTES or count_calls(request) != 1:
            return None
        names = [name.encode() for name in self._waiters.methods]
        calls = _calls_if_mentioned(request, names)
        if not calls:
            return None
        session = request_header(request).session
        if any(client.session == session and client.places for client in self._waiters.clients.values()):
            return None
        return self._load_if_in_line(calls[0], names)

    def _find_claims(
        self, name: bytes, lines: MethodLines, requests: list[QueuedRequest]
    ) -> tuple[list[Claim], list[QueuedRequest]]:
        """Return the claims on a method's turns in order, and the remaining requests.

        Counting the method's name spares decoding. A wrong count only costs time, because of invariant 1.
        """
        if len(lines.turns) < 2:
            return [], requests
        open_turns = self._open_turns(lines)
        claims: dict[Turn, Claim] = {}
        others = []
        for queued in requests:
            request = queued[0]
            turns = open_turns[int.from_bytes(request[:SESSION_ID_BYTES], "little")]
            count = request.count(name) if turns and len(request) <= LARGE_BYTES else 0
            claimed = [turns.popleft() for _ in range(min(count, len(turns)))]
            if claimed:
                claims[claimed[0]] = Claim(queued, claimed)
            else:
                others.append(queued)
        return [claims[turn] for turn in lines.turns.values() if turn in claims], others

    def _open_turns(self, lines: MethodLines) -> defaultdict[int, deque[Turn]]:
        """Return the turns whose commands are not in the log yet, by the session that sends them."""
        by_session: defaultdict[int, deque[Turn]] = defaultdict(deque)
        for turn in lines.turns.values():
            if not turn.is_logged:
                by_session[self._waiters.clients[turn.waiter.client].session].append(turn)
        return by_session

    def has_due_request(self, now: float) -> bool:
        return not all(claim.must_wait(now) for claim in self.delayed)

    def take_delayed(self) -> list[QueuedRequest]:
        requests = [claim.queued for claim in self.delayed]
        self.delayed = []
        self.next_due = FOREVER
        return requests

    # --- logging ------------------------------------------------------------------------------------------------------

    def hold_back(self, requests: list[bytes]) -> list[bytes]:
        """Return the admitted requests to log, with "not ready" in place of each command that is out of turn."""
        methods = self._waiters.methods
        open_turns = {name: self._open_turns(lines) for name, lines in methods.items() if lines.is_command}
        names = [name.encode() for name in open_turns]
        loaded: dict[bytes, GuardedCall | None] = {}
        previous: Turn | None = None  # that of the last command, if it had one
        logged = []
        for request in requests:
            calls = _calls_if_mentioned(request, names)
            if not calls:
                previous = None
                logged.append(request)
                continue
            header = request_header(request)
            passed: list[Turn] = []
            checked = []
            for call in calls:
                if call not in loaded:
                    loaded[call] = self._load_if_in_line(call, names)
                guarded = loaded[call]
                if guarded is None:
                    previous = None
                    checked.append(call)
                    continue
                turn = _take_turn(open_turns[guarded.call.method][header.session], guarded.digest, previous)
                if turn is None:
                    checked.append(_NOT_READY_CALL)
                else:
                    previous = turn
                    passed.append(turn)
                    checked.append(call)
            if passed:
                self._admission.reply_callbacks[header.key].append(partial(self._on_reply, passed))
            logged.append(request if checked == calls else replace_request_commands(request, pack_calls(checked)))
        return logged

    def _load_if_in_line(self, call: bytes, names: list[bytes]) -> GuardedCall | None:
        """Decode a command that equal ones wait for. Return None for any other call."""
        if not any(name in call for name in names):
            return None
        guarded = self._guarded.load(pack_calls([call]))
        if guarded is None or not guarded.is_command:
            return None
        lines = self._waiters.methods.get(guarded.call.method)
        return guarded if lines is not None and guarded.digest in lines.lines else None

    def _on_reply(self, turns: list[Turn], data: bytes) -> None:
        """End served turns at once, which saves the round trip until their client reports it."""
        were_all_served = data[0] == Status.OK and NOT_READY_MESSAGE.encode() not in data
        for turn in turns:
            if turn not in turn.round.turns:
                continue
            if were_all_served:
                self._waiters.remove(turn.waiter)
            else:
                turn.round.void_from(turn)

    def check(self) -> None:
        for lines in self._waiters.methods.values():
            for first, second in pairwise(lines.turns.values()):
                if first.round is second.round:
                    assert first.is_logged or not second.is_logged, "1: turns are logged in order"
        assert self.next_due == min((claim.expires_at for claim in self.delayed), default=FOREVER), "2: delays end"


def _may_follow(previous: Turn | None, turn: Turn) -> bool:
    turns = turn.round.turns
    position = turns.index(turn)
    return position == 0 or turns[position - 1] is previous


def _take_turn(open_turns: deque[Turn], digest: bytes, previous: Turn | None) -> Turn | None:
    """Use up a session's next turn in a line. Return it if its command may be logged after that of ``previous``."""
    turn = next((each for each in open_turns if each.digest == digest), None)
    if turn is None:
        return None
    open_turns.remove(turn)
    if turn.is_void or not _may_follow(previous, turn):
        turn.round.void_from(turn)
        return None
    turn.is_logged = True
    return turn


def _calls_if_mentioned(request: bytes, names: list[bytes]) -> list[bytes]:
    if not any(name in request for name in names):
        return []
    try:
        return request_commands(request)
    except msgspec.DecodeError:  # it holds no calls, or applying it reports the error
        return []
