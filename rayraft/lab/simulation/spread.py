"""Simulation of a sharded object that is resharded under client load and faults.

Each shard is simulated like a single group, with its own faults and all of its invariants. In addition:

- one owner: no key slot belongs to two shards at once.
- linearizable history: a single order of each key's operations explains all replies, from whichever shard.
- liveness: after healing, all keys reach their target shards.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from rayraft.errors import RayraftError
from rayraft.lab.history import Kind
from rayraft.lab.simulation.clients import READS, Caller
from rayraft.lab.simulation.model import Replies, Shadow
from rayraft.lab.simulation.node import WatchedMachine
from rayraft.lab.simulation.plan import Plan, of_group, stream
from rayraft.lab.simulation.record import Call
from rayraft.lab.simulation.run import Run
from rayraft.lab.simulation.world import World
from rayraft.machine.calls import Raised, decode_results, encode_call, unwrap
from rayraft.machine.moving import TABLE
from rayraft.machine.requests import NEW_SESSION, Consistency, RequestKey, Status, request_packet
from rayraft.machine.routes import slot_of
from rayraft.machine.shards import Elsewhere
from rayraft.machine.table import MOVING, Table
from rayraft.raft.types import Entry
from rayraft.spread.resharding import Pause, Start, Steps, reshard, stored

GROUPS = 4
FOUNDED = 2  # shards that own keys at the start
CUSTOMERS = 4
MOVERS = 2  # resharders that run concurrently


class GroupModel(Shadow):
    """The model of one shard. ``check`` is called whenever keys leave or arrive."""

    def __init__(self, plan: Plan, check: Callable[[], None]) -> None:
        super().__init__(plan)
        self.shard = self.machine.services.shard
        self._check, self._over = check, set[int]()

    def apply(self, entry: Entry, replies: Replies) -> str:
        last = self.shard.last
        wrong = super().apply(entry, replies)
        if self.shard.last != last:
            self._check()
        return wrong

    def are_same(self, replies: Replies, others: Replies) -> bool:
        """Return whether the replies are equal, ignoring pickle encoding and where errors were raised."""
        return replies == others or [*map(_opened, replies)] == [*map(_opened, others)]

    def _refuses(self, session: int, request: bytes) -> bool:
        if session not in self._over:
            try:
                self.machine.calls_in(request_packet(request))
            except Elsewhere:
                self._over.add(session)
        return session in self._over


def _opened(reply: tuple[RequestKey, bytes]) -> Any:
    key, answer = reply
    if answer[0] != Status.OK or len(answer) < 2:
        return reply
    return key, [_plain(one) for one in decode_results(answer[1:])]


def _plain(result: Any) -> Any:
    if type(result) is Raised:
        return result.pickled
    return pickle.loads(result) if type(result) is bytes and result.startswith(b"\x80") else result


@dataclass(slots=True)
class Letter:
    """A call to one shard. ``done`` is called with its result or the error it raised."""

    call: bytes
    done: Callable[[Any], None]
    slot: int = -1  # the slot of the call's key
    reads: bool = False


class Messenger(Caller[Letter]):
    """A client session with one shard. Calls that the shard rejects are passed to ``on_rejected``."""

    def __init__(self, world: World, number: int, back: Callable[[Letter], None]) -> None:
        super().__init__(world, number)
        self._back = back
        self._waiting: list[Letter] = []  # calls waiting for a session
        self._refused = False  # the shard rejects all further commands in this session

    def send(self, letter: Letter) -> None:
        if letter.reads:
            self._query(letter.call, Consistency.LINEARIZABLE, letter)
        elif self._session == NEW_SESSION or self._refused:
            self._waiting.append(letter)
        else:
            self._submit([letter.call], letter)

    def _on_answer(self, key: RequestKey, data: bytes) -> None:
        if data[0] != Status.ELSEWHERE or key not in self._open:
            super()._on_answer(key, data)
            return
        refused = [key]
        if key[0] != READS:  # all later commands in the session are rejected too
            self._refused, refused = True, [one for one in self._unanswered() if one >= key]
        letters = [letter for one in refused if (letter := self._open.pop(one).purpose)]
        self.world.story.counts["calls rejected by a shard"] += len(letters)
        self._renew()
        for letter in letters:
            self._back(letter)

    def _on_session(self, session: int) -> None:
        super()._on_session(session)
        waiting, self._waiting = self._waiting, []
        for letter in waiting:
            self.send(letter)

    def _on_results(self, letter: Letter, results: list[Any]) -> None:
        [result] = results
        self._renew()
        try:
            value = unwrap(result)
        except RayraftError as error:
            value = error
        letter.done(value)

    def _renew(self) -> None:
        if self._refused and not self._unanswered():
            self._refused = False
            self._open_session()


class Customer:
    """A client of the sharded object that routes each call using its cached routing table."""

    def __init__(self, spread: Spread, number: int) -> None:
        self._spread, self._rng = spread, stream(spread.plan.seed, f"customer {number}")
        self.id, self.record, self.stopped = -number, spread.record, False
        self._table = Table.first(FOUNDED)
        self._unrouted: list[Letter] = []  # calls waiting for a newer routing table
        self.acknowledged = self.read = self._begun = 0
        self._messengers = spread.messengers(number, self._reroute)
        self._think()

    @property
    def idle(self) -> bool:
        return self.acknowledged + self.read == self._begun

    def _think(self) -> None:
        if self.stopped:
            return
        if self._begun - self.acknowledged - self.read < self._spread.plan.window:
            self._act()
        self._spread.scheduler.after(self._rng.expovariate(1 / self._spread.plan.think_time), self._think)

    def _act(self) -> None:
        reads = self._rng.random() < 0.3
        call = self.record.draw_read(self._rng) if reads else self.record.draw_command(self._rng)
        ticket = self.record.begin(self.id, *call)
        self._begun += 1
        self._send(Letter(call.encode(), partial(self._end, ticket, call), slot_of(call.key), reads))

    def _end(self, ticket: int, call: Call, result: Any) -> None:
        self.read += call.kind is Kind.READ
        self.acknowledged += call.kind is not Kind.READ
        if isinstance(result, RayraftError):
            raise self._spread.worlds[0].fail("linearizable history", f"{call} raised {result!r}")
        self.record.end(ticket, result)

    def _send(self, letter: Letter) -> None:
        owner = self._table.owner_of_slots()[letter.slot]
        if owner == MOVING:
            self._reroute(letter)
        else:
            self._messengers[owner].send(letter)

    def _reroute(self, letter: Letter) -> None:
        """Refresh the routing table, then resend the call."""
        if letter.slot < 0:  # this is the routing table request, rejected because it followed a rejected call
            self._messengers[0].send(letter)
            return
        self._unrouted.append(letter)
        if len(self._unrouted) == 1:  # otherwise a refresh is already pending
            self._spread.scheduler.after(0.1, self._ask)

    def _ask(self) -> None:
        self._messengers[0].send(Letter(encode_call(TABLE, (-1, b""), {}), self._learn))

    def _learn(self, data: bytes) -> None:
        table = stored(data, FOUNDED)
        if table.version > self._table.version:
            self._table = table
        unrouted, self._unrouted = self._unrouted, []
        for letter in unrouted:
            self._send(letter)


class Mover:
    """Reshards the object, crashes at random times, and is replaced by a new resharder."""

    def __init__(self, spread: Spread, number: int) -> None:
        self._spread, self._number = spread, number
        self._rng = stream(spread.plan.seed, f"mover {number}")
        self._life = 0
        self.begin()

    def begin(self) -> None:
        spread, rng = self._spread, self._rng
        self._life += 1
        self.finished = False
        self._messengers = spread.messengers(1000 * (self._number + 1) + self._life, self._impossible)
        if not spread.healed:
            if rng.random() < 0.5:
                spread.goal = rng.randint(1, GROUPS)
            spread.scheduler.after(rng.expovariate(1 / 5.0), partial(self._die, self._life))
        first = rng.choice((8, 1_000, 4_000))  # large batches reach the few existing keys sooner
        self._go_on(reshard(FOUNDED, spread.goal, lambda: spread.scheduler.now, first_slots=first), self._life, None)

    def _impossible(self, letter: Letter) -> None:
        raise self._spread.worlds[0].fail("one owner", "a resharding command was rejected as if it had a key")

    def _die(self, life: int) -> None:
        if life == self._life and not self._spread.healed:
            self.begin()

    def _go_on(self, steps: Steps, life: int, answer: Any) -> None:
        if life != self._life:
            return
        spread = self._spread
        try:
            step = steps.throw(answer) if isinstance(answer, RayraftError) else steps.send(answer)
        except StopIteration:
            self.finished = True
            spread.worlds[0].story.counts["reshardings"] += 1
            if not spread.healed:
                spread.scheduler.after(self._rng.expovariate(2.0), partial(self._die, life))
            return
        except RayraftError:  # another resharder has a different target
            spread.scheduler.after(0.5, lambda: self.begin() if life == self._life else None)
            return
        if isinstance(step, Pause):
            spread.scheduler.after(step.seconds, partial(self._go_on, steps, life, None))
        elif isinstance(step, Start):
            self._go_on(steps, life, None)
        else:
            call = encode_call(step.method, step.args, {})
            self._messengers[step.group].send(Letter(call, partial(self._go_on, steps, life)))


class Spread(Run):
    """All shards, clients and resharders of a run, drawn from one seed."""

    patience = 2.0  # resharding may have to finish first

    def __init__(self, plan: Plan) -> None:
        super().__init__(plan)
        plans = [of_group(plan, number, FOUNDED) for number in range(GROUPS)]
        self._models = [GroupModel(one, partial(self._check_owners, number)) for number, one in enumerate(plans)]
        self.worlds = [World(one, self.scheduler, self._models[n], WatchedMachine) for n, one in enumerate(plans)]
        self.healed = False
        self.goal = FOUNDED  # the target shard count
        self.clients = [Customer(self, number) for number in range(1, CUSTOMERS + 1)]
        self._movers = [Mover(self, number) for number in range(MOVERS)]

    @property
    def _table(self) -> Table:
        return stored(self._models[0].shard.table, FOUNDED)

    def messengers(self, number: int, back: Callable[[Letter], None]) -> list[Messenger]:
        return [Messenger(world, number, back) for world in self.worlds]

    def _check_owners(self, changed: int) -> None:
        owned = [int.from_bytes(model.shard.owned or b"", "little") for model in self._models]
        if sum(owned) != owned[0] | owned[1] | owned[2] | owned[3]:
            raise self.worlds[changed].fail("one owner", "two shards own the same keys")

    def _begin_recovery(self) -> None:
        self.healed = True
        for mover in self._movers:
            mover.begin()

    def _outstanding(self) -> str:
        if all(mover.finished for mover in self._movers) and self.settled():
            if self._table.settled and self._table.groups == self.goal:
                return ""
            self._movers[0].begin()  # a late command from a crashed resharder has arrived
        return "resharding or client calls have not finished"

    def _check_end(self) -> None:
        owners = self._table.owner_of_slots()
        for number, model in enumerate(self._models):
            if strangers := [key for key in model.state if owners[slot_of(key)] != number]:
                raise self.worlds[number].fail(
                    "one owner", f"shard {number} holds keys that other shards own: {strangers}"
                )
        self.worlds[0].story.counts["key moves"] = max(model.shard.last for model in self._models)
