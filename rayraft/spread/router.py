"""Finds the group that has a key, also while keys move from one group to another."""

from __future__ import annotations

import itertools
import logging
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache, partial
from typing import Any, NamedTuple, TypeAlias

from rayraft.client.client import Client, KeepAlive
from rayraft.client.handle import Handle
from rayraft.client.interrupts import wait_for
from rayraft.client.reads import Reads
from rayraft.client.results import Packet, Reply, Result
from rayraft.errors import BadCall, ClientClosed, CommandTimeout
from rayraft.machine.calls import FENCED, Raised, decode_call, encode_call, freeze
from rayraft.machine.moving import TABLE
from rayraft.machine.routes import Route, slot_of
from rayraft.machine.shards import EVERY, Elsewhere
from rayraft.machine.table import MOVING, Table
from rayraft.spread.resharding import stored

log = logging.getLogger("rayraft")
FIRST_PAUSE, LONGEST_PAUSE = 0.002, 0.2  # seconds between two looks at keys that are on their way
AT_ONCE = 8  # new groups to which a program connects at the same time
ANSWER_SECONDS = 5.0  # for the first group to say who has what
Find: TypeAlias = Callable[[int], Handle]


class Divisible(bytes):
    """An encoded command that several groups may carry out, each its part."""


class Ways(NamedTuple):
    """Where calls go. It is replaced as a whole."""

    owners: Sequence[int]  # the group of each slot, or `MOVING`
    handles: tuple[Handle, ...]  # of each group


class Refused(NamedTuple):
    """Calls to be sent again together, and the slots of their keys. None: they are for every group."""

    reads: Reads | None
    packet: Packet
    slots: frozenset[int] | None
    # Who has given them back. It stays until they are sent, so that a process that ends waits for them.
    client: Client | None


_routers: weakref.WeakSet[Router] = weakref.WeakSet()


def follow_all(name: str) -> None:
    """Have the routers of this process find out where the keys of an object are now."""
    for router in list(_routers):
        if router.name == name:
            router.wake()


@lru_cache(maxsize=8)
def _first_owners(groups: int) -> tuple[int, ...]:
    return tuple(Table.first(groups).owner_of_slots())


class Router:
    """Knows the groups of one object, and which of them has which keys.

    It learns that keys have moved when a group refuses them. Then:

    1. The client of that group takes no more calls, and waits for the answers to those that were carried out.
    2. The others are sent again in the order in which they were made, each to the group that has its keys now. Only
       then new calls go there. So calls with the same key keep their order, and each is carried out once.
    3. Calls with keys on their way between two groups wait until these have arrived. Calls with other keys do not.
    4. One thread at a time does all this. Others only `wake` it, and read ``ways`` and ``table``.
    """

    def __init__(
        self,
        name: str,
        handles: Sequence[Handle],
        routes: Mapping[str, Route],
        find: Find,
        table: Table | None = None,
    ) -> None:
        """``find`` connects to a group that is not among ``handles``. ``table`` is None if no key was ever moved."""
        self.name = name  # of the object
        self.table = table or Table.first(len(handles))
        owners = _first_owners(len(handles)) if table is None else table.owner_of_slots()
        self.ways = Ways(owners, tuple(handles))
        self._routes, self._find = routes, find
        self._on_elsewhere = partial(_wake_router, weakref.ref(self), name, routes, find)
        self._asker: tuple[Client, KeepAlive] | None = None
        # Only the thread uses these.
        self._waiting: list[Refused] = []  # calls with keys on their way
        self._order = itertools.count(1)
        # Protects what follows. It is never held while something else is waited for: clients call `wake` when locked.
        self._changed = threading.Condition()
        self._refusing: list[Client] = []  # whose groups have refused keys
        self._unsent: list[tuple[Reads | None, Packet]] = []  # that no client has taken
        self._wakes = self._served = 0  # how often the thread was woken, and how much of that it has dealt with
        self._callers = 0  # who wait for it
        self._running = False
        _routers.add(self)

    def client(self, handle: Handle) -> Client:
        """Return the client of a group. It tells this router if keys have moved."""
        client, _ = handle._access.client(handle._timeout_s)
        client.on_elsewhere = self._on_elsewhere
        return client

    def wake(self, *refusing: Client) -> None:
        """Have the thread find out who has which keys, and send again what was refused."""
        with self._changed:
            self._refusing += refusing
            self._wakes += 1
            if not self._running:
                self._running = True
                threading.Thread(target=self._run, name="rayraft-router", daemon=True).start()

    def _wait(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """Call `wake`, and wait until the ``condition`` is met."""
        with self._changed:
            self._callers += 1  # first: the thread goes on as long as there are any
            try:
                self.wake()
                return wait_for(partial(self._changed.wait_for, condition), timeout_s)
            finally:
                self._callers -= 1

    def wait_beyond(self, ways: Ways, timeout_s: float) -> None:
        """Wait until ``ways`` are replaced. Raise CommandTimeout."""
        if not self._wait(lambda: self.ways is not ways, timeout_s):
            raise CommandTimeout(
                f"the keys of this call were on their way between two groups for {timeout_s} s, and it was not "
                "sent. If a resharding was interrupted, repeat it: it goes on",
                outcome_known=True,
            )

    def reroute(self, reads: Reads | None, packet: Packet) -> None:
        """Send a packet for which the client of its group has taken no more calls."""
        packet.close()
        with self._changed:
            self._unsent.append((reads, packet))
            before = self._wakes
            self._wait(lambda: self._served > before, packet.patience)  # no later call of this thread may go before it

    def send(self, call: bytes, reads: Reads | None, timeout_s: float) -> Result:
        """Send a call as soon as it is known who has its keys."""
        packet = Packet()
        result = packet.add(call, timeout_s)
        self.reroute(reads, packet)
        return result

    # --- who has what -------------------------------------------------------------------------------------------------

    def ask(self) -> Table:
        """Ask the first group who has what."""
        asker = self._asker
        if asker is None or asker[0].closed:
            client = self.ways.handles[0]._access.client(ANSWER_SECONDS)[0].successor(keeps_links=True)
            asker = self._asker = client, client.hold()
        data = asker[0].query(encode_call(TABLE, (), {}), ANSWER_SECONDS, waits=True).result()
        table = stored(data, len(self.ways.handles))
        with self._changed:
            if table.version >= self.table.version:
                self.table = table
        return table

    def ask_when(self, wanted: Callable[[Table], bool], timeout_s: float) -> Table:
        """Return the table as soon as it is as ``wanted``. Raise CommandTimeout."""
        deadline, pause = time.monotonic() + timeout_s, FIRST_PAUSE
        while not wanted(table := self.ask()):
            if time.monotonic() > deadline:
                raise CommandTimeout(
                    f"keys were moving between groups for {timeout_s} s, so a call to all of them was not made",
                    outcome_known=True,
                )
            time.sleep(pause)
            pause = min(2 * pause, LONGEST_PAUSE)
        return table

    # --- the thread that follows the keys -----------------------------------------------------------------------------

    def _run(self) -> None:
        settled, seen, pause = False, 0, FIRST_PAUSE
        while True:
            with self._changed:
                if settled and seen == self._wakes:
                    self._running = False
                    return
                seen = self._wakes
            version = self.table.version
            try:
                settled = self._follow(self.ask())
            except ClientClosed as error:
                self._give_up(error)
                settled = True
            except Exception as error:  # a group does not serve now, or Ray's head is away
                log.debug("the keys of %r could not be followed: %s", self.name, error)
                settled = not (self._waiting or self._refusing or self._unsent or self._callers)
            if not settled:
                pause = min(2 * pause, LONGEST_PAUSE) if self.table.version == version else FIRST_PAUSE
                time.sleep(pause)

    def _follow(self, table: Table) -> bool:
        """Take back what was refused, and send it where ``table`` says. Return False if this must be repeated."""
        ways, owners, groups = self.ways, table.owner_of_slots(), len(table.joined)
        lost = {was for was, now in zip(ways.owners, owners, strict=True) if was not in (now, MOVING)}
        losers = [
            number
            for number, handle in enumerate(ways.handles)
            if number in lost or number >= groups or ((held := handle._access.held) and held.halted)
        ]
        handles = list(ways.handles)
        if groups > len(handles):
            with ThreadPoolExecutor(AT_ONCE, "rayraft-find") as pool:  # side by side, because calls wait for it
                handles += pool.map(self._find, range(len(handles), groups))
        clients = [self.client(handles[number]) for number in losers]
        served = self._take_back(clients)
        for number in losers:
            if number < groups:  # the others have ended, or will
                handles[number] = renewed(handles[number])
        self._waiting = self._send_again(self._waiting, owners, handles)
        with self._changed:
            if owners != ways.owners or losers or len(handles) != len(ways.handles):
                self.ways = Ways(owners, tuple(handles[:groups]))
            self._served = served
            self._changed.notify_all()
        for handle in handles[groups:]:  # only now: who finds one closed looks for newer ways
            handle.close()
        return table.move is None and not self._waiting

    def _take_back(self, losers: Sequence[Client]) -> int:
        """Put all calls that nobody has carried out into ``_waiting``, where they stay until they are sent.

        Return how many calls of `wake` that has dealt with.
        """
        with self._changed:
            refusing, unsent, wakes = self._refusing, self._unsent, self._wakes
            self._refusing, self._unsent = [], []
        for client in dict.fromkeys([*refusing, *losers]):
            for reads, packet in client.give_back():
                self._waiting += self._opened(reads, packet, client)
        for reads, packet in unsent:
            self._waiting += self._opened(reads, packet)
        return wakes

    def _give_up(self, error: ClientClosed) -> None:
        """Fail all calls that wait here."""
        with self._changed:
            packets = [one.packet for one in self._waiting] + [packet for _, packet in self._unsent]
            self._waiting, self._unsent, self._served = [], [], self._wakes
            self._changed.notify_all()
        for packet in packets:
            packet.fail(error)

    def _send_again(self, refused: list[Refused], owners: list[int], handles: Sequence[Handle]) -> list[Refused]:
        """Send calls to the groups that have their keys. Return those that must wait.

        A call also waits if it shares a key with one that waits. Mark the keys of all these in ``owners``. Those that
        were sent before, and refused once more, keep their places among the others.
        """
        refused.sort(key=lambda one: one.packet.order)
        held: list[Refused] = []
        going: list[tuple[Refused, set[int]]] = []
        blocked = {slot for slot, owner in enumerate(owners) if owner == MOVING}
        for one in refused:
            slots = one.slots or frozenset()
            if not blocked.isdisjoint(slots):
                blocked |= slots
                held.append(one)
                continue
            going.append((one, {owners[slot] for slot in slots} or {0}))
        # This may raise an exception, and then all are sent again. So nothing may be sent before.
        clients = {number: self.client(handles[number]) for _, groups in going for number in groups}
        for one, groups in going:
            if one.slots is None:  # who has made the call for every group makes it again
                one.packet.fail(Elsewhere())
            elif len(groups) == 1:
                clients[groups.pop()].resend(one.packet, one.reads)
            else:
                self._send_parts(one, owners, clients)
        for slot in blocked:
            owners[slot] = MOVING
        return held

    def _send_parts(self, one: Refused, owners: list[int], clients: Mapping[int, Client]) -> None:
        """Send calls whose keys have come to be in several groups."""
        [call, *others] = one.packet.seal()
        name, args, kwargs = decode_call(call)
        route = self._routes.get(name)
        if others or route is None or not route.split or (one.reads is None and not isinstance(call, Divisible)):
            what = "of this batch" if others else f"of this {name}"
            one.packet.fail(BadCall(f"the keys {what} have come to be in several groups. It has no effect"))
            return
        parts = route.parts(args, kwargs, owners)
        calls = {number: Divisible(encode_call(name, *given)) for number, given in parts.items()}
        packets = split(one.packet, calls, lambda answers: route.joined(name, answers, args, kwargs))
        for number, packet in packets.items():
            clients[number].resend(packet, one.reads)

    # --- what was refused ---------------------------------------------------------------------------------------------

    def _opened(self, reads: Reads | None, packet: Packet, client: Client | None = None) -> list[Refused]:
        """Return the calls of a packet, each to be sent by itself unless they belong together."""
        packet.order = packet.order or (next(self._order),)
        calls = packet.seal()
        if not calls or (packet.deadline < time.monotonic() and not packet.awaited):
            packet.fail(packet.withdrawn())
            return []
        if packet.whole or len(calls) == 1:
            slots = [self._slots(call) for call in calls]
            together = None if None in slots else frozenset[int]().union(*filter(None, slots))
            return [Refused(reads, packet, together, client)]
        packets = split(packet, dict(enumerate(calls)))
        return [Refused(reads, packets[position], self._slots(call), client) for position, call in enumerate(calls)]

    def _slots(self, call: bytes) -> frozenset[int] | None:
        name, args, kwargs = decode_call(call)
        if name == FENCED:
            name, args, kwargs = decode_call(args[2])
        route = self._routes.get(name)
        if route is None:
            return None if name == EVERY else frozenset()
        try:
            keys = route.all_keys(args, kwargs)
            return None if keys is None else frozenset(map(slot_of, keys))
        except BadCall:  # the group says what is wrong
            return frozenset()


def split(
    whole: Packet, calls: Mapping[int, bytes], join: Callable[[list[Any]], Any] | None = None
) -> dict[int, Packet]:
    """Return a packet for each call, by its position, with the time of ``whole``. That ends when all of them have.

    They are the calls of ``whole``; or the parts of its only call, whose answers ``join`` makes one.
    """
    packets, ended = dict[int, Packet](), itertools.count(1)

    def result(*parts: Packet) -> Any:
        """Return the result of one call as `rayraft.machine.calls.decode_results` would."""
        try:
            return parts[0].results()[0] if join is None else freeze(join([part.outcome(0) for part in parts]))
        except BaseException as error:
            return Raised.of(error)

    def on_end() -> None:
        if next(ended) == len(packets):
            results = [*map(result, packets.values())] if join is None else [result(*packets.values())]
            whole.complete(Reply(decoded=results))

    for position, call in calls.items():
        packets[position] = Packet(order=(*whole.order, position), deadline=whole.deadline, then=on_end)
        packets[position].add(call, whole.patience)
    return packets


def renewed(handle: Handle) -> Handle:
    """Return a handle with a new client."""
    return Handle(handle._access.anew(), handle._group, handle._timeout_s, handle._reads, handle._fence, handle._trace)


def _wake_router(
    router: weakref.ref[Router], name: str, routes: Mapping[str, Route], find: Find, refusing: Client
) -> None:
    """Wake the router of a client. If the program has dropped its handles, another router sends what is left."""

    def replace() -> None:
        Router(name, [find(0)], routes, find).wake(refusing)

    if (alive := router()) is not None:
        alive.wake(refusing)
    else:  # in another thread, because the client is locked now, and connecting takes a while
        threading.Thread(target=replace, name="rayraft-router", daemon=True).start()
