"""The client: takes the calls of many threads, and closes when nobody needs it any more."""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections.abc import Callable

from rayraft.client.config import ClientConfig
from rayraft.client.endpoints import Endpoints
from rayraft.client.gathering import FOREVER, LATER, NOW
from rayraft.client.hints import too_large
from rayraft.client.lane import Lane
from rayraft.client.pipeline import Pipeline
from rayraft.client.polls import OnNews, Polls
from rayraft.client.reads import LINEARIZABLE, Reads
from rayraft.client.results import Packet, Result
from rayraft.client.trace import CommandTrace
from rayraft.client.trouble import Trouble, own
from rayraft.client.unanswered import report_unanswered
from rayraft.client.uptime import uptime
from rayraft.client.worker import ClientThread
from rayraft.errors import BadCall, ClientClosed, Overloaded
from rayraft.machine.feed import Poll
from rayraft.machine.shards import Elsewhere

FORKED = (
    "this process was forked from one that uses Ray, and Ray does not work in a forked process: start it with the "
    "'spawn' method instead"
)
CLOSED = "the handle was closed before the call had its answer"
# A group that was shut down may be started again: calls wait for that for this share of their timeout, and at least for
# so many seconds.
SHORTEST_WAIT, SHARE_OF_PATIENCE = 5.0, 0.2


class KeepAlive:
    """Kept by every object that can call a client; without one the client closes (`Client.hold`)."""

    __slots__ = ("__weakref__",)


class Client:
    """Takes calls for a group, and gives out their results. A `Pipeline` sends them, a `ClientThread` is its thread.

    1. `ClientConfig.max_open_bytes` and `max_open_calls` limit the calls that have no answer yet.
    2. The client closes by itself when nobody can call it and every call has its answer. It closes without the answers
       only when every deadline has passed and nobody waits, because the group may be gone for good. For the answers to
       `command_soon` it stays open until that is certain.
    """

    def __init__(
        self,
        endpoints: Endpoints,
        config: ClientConfig | None = None,
        clock: Callable[[], float] = uptime,
        linger_s: float = 0.0,
    ) -> None:
        """``linger_s`` is how many seconds the client stays open for the next `hold` when nobody holds it."""
        self._clock = clock
        self._successors: list[Client] = []  # which use the same connections
        self._keeps_links = False
        self._returned: list[Packet] = []  # that others send now (`give_back`)
        self.moved = False  # it has given back its calls, and a successor takes new ones
        self.on_elsewhere: Callable[[Client], None] | None = None  # is told that another group has some of the keys
        self.config = config or ClientConfig()
        self._endpoints = endpoints
        self._worker = ClientThread(self._run_due)
        self._pipeline = Pipeline(endpoints, self.config, clock, self._worker.wake, self._cut_off, self._elsewhere)
        self._polls = Polls(endpoints, self._pipeline.tracker, self.config, self._pipeline.lock, self._worker.wake)
        self._lifeline: weakref.ref[KeepAlive] | None = None
        self._linger = linger_s
        self._left_at = FOREVER  # since when nobody has held it
        self._error: BaseException | None = None  # why it is closed
        self._refusal: BaseException | None = None  # why it takes no more calls, though it may be open
        self._ready = False  # whether it takes calls and its thread was started
        _clients.add(self)

    # --- calls --------------------------------------------------------------------------------------------------------

    def command(
        self, call: bytes, timeout_s: float, *, waits: bool = False, tracing: CommandTrace | None = None
    ) -> Result:
        """Send one encoded command, in one packet with others that are made at the same time.

        ``waits`` means that the caller waits for the result at once, so that its thread can receive the answer itself.
        Raise BadCall if the call is too large, Overloaded or ClientClosed.
        """
        return self._add(self._pipeline.commands, call, timeout_s, waits, tracing)

    def command_soon(self, call: bytes, timeout_s: float) -> Result:
        """Send one encoded command that nobody waits for, in one packet with the next call if that comes at once.

        Otherwise the client's thread sends it, as soon as it gets to run. The client stays open until it is answered.
        Unlike others it needs no room, and is taken within `retire`. Raise ClientClosed.
        """
        pipeline = self._pipeline
        with pipeline.lock:
            if self._error is not None:
                raise own(self._error)
            if not self._ready:
                self._worker.start()
            try:
                pipeline.room.bytes += len(call)
                pipeline.room.calls += 1
                packet = pipeline.commands.filling
                packet.must_arrive = True
                result = packet.add(call, timeout_s)
                self._worker.wake()
            except BaseException:
                pipeline.repair()
                raise
        return result

    def poll(self, poll: Poll, on_news: OnNews) -> Callable[[], None]:
        """Ask the group for events. ``on_news`` gets the answer, in any thread.

        Return a function that withdraws the poll. Raise ClientClosed.
        """
        with self._pipeline.lock:
            self._get_ready()
            opened = self._polls.add(poll, on_news)

        def withdraw() -> None:
            with self._pipeline.lock:
                self._polls.close(opened)

        return withdraw

    def query(self, call: bytes, timeout_s: float, reads: Reads = LINEARIZABLE, *, waits: bool = False) -> Result:
        """Send one encoded query, in one packet with others of the same consistency. Raise what `command` raises."""
        pipeline = self._pipeline
        with pipeline.lock:
            return self._add(pipeline.queries.get(reads) or pipeline.add_lane(reads), call, timeout_s, waits)

    def batch(self, packet: Packet, timeout_s: float) -> None:
        """Send a packet of commands as one request. The caller must wait for it at once."""
        pipeline = self._pipeline
        with pipeline.lock:
            self._wait_for_room(packet.size, timeout_s)
            lane = pipeline.commands
            try:
                lane.close_filling()  # calls that were made before the batch are sent before it
                pipeline.room.bytes += packet.size
                pipeline.room.calls += len(packet.calls)
                packet.trouble = pipeline.trouble
                packet.close()
                lane.waiting.append(packet)
                lane.gathering.arrived()
                pipeline.pump(lane, packet)
            except BaseException:
                pipeline.repair()
                raise

    def _add(
        self, lane: Lane, call: bytes, timeout_s: float, waits: bool, tracing: CommandTrace | None = None
    ) -> Result:
        size, config, pipeline = len(call), self.config, self._pipeline
        if size > config.max_call_bytes:
            raise too_large(size, config.max_call_bytes)
        with pipeline.lock:  # this runs for every call, so whatever can be done once per packet is done elsewhere
            room = pipeline.room
            if not self._ready or room.bytes + size > config.max_open_bytes or room.calls >= config.max_open_calls:
                self._wait_for_room(size, timeout_s)
            try:
                room.bytes += size
                room.calls += 1
                packet = lane.filling
                result = packet.add(call, timeout_s)
                if tracing is not None:
                    packet.traced += (tracing,)
                when = lane.gathering.arrived() if lane.gathering.has_work else NOW
                if packet.size * lane.weight >= config.packet_bytes or len(packet.calls) >= config.packet_calls:
                    lane.close_filling()
                    pipeline.pump(lane, packet if waits else None)
                elif len(lane.sent) < config.window and when is not LATER:
                    if when is NOW:
                        pipeline.pump(lane, packet if waits else None)
                    elif len(packet.calls) == 1:  # the client's thread runs when this one waits, or after 5 ms
                        self._worker.wake()
            except BaseException:
                pipeline.repair()
                raise
        return result

    def _wait_for_room(self, size: int, timeout_s: float) -> None:
        room, trouble = self._pipeline.room, self._pipeline.trouble
        deadline = time.monotonic() + min(timeout_s, threading.TIMEOUT_MAX)
        while not (self._error or self._refusal or room.fits(size) or self._pipeline.halted):
            if not room.wait(deadline - time.monotonic()):
                why = str(trouble) or "make fewer calls at a time, or check that most of the nodes are alive"
                raise Overloaded(
                    f"{room.calls} calls ({room.bytes} bytes) wait for their answers, and there was no room for "
                    f"another one within {timeout_s} s, so this one was not sent: {why}"
                ) from trouble.cause
        self._get_ready()

    def _get_ready(self) -> None:
        """Take calls from now on. Raise ClientClosed if this client takes none any more, or Elsewhere."""
        if (error := self._error or self._refusal) is not None:
            raise own(error)
        if self._pipeline.halted:
            raise Elsewhere
        self._worker.start()
        self._ready = True

    # --- keys that other groups have ----------------------------------------------------------------------------------

    def _elsewhere(self) -> BaseException | None:
        if self.on_elsewhere is not None:
            self._ready = False
            self.on_elsewhere(self)
            return None
        return BadCall(
            "this group has a part of an object that is spread over several, and another one has the keys of this "
            "call, which has changed nothing: rayraft.connect(name), with the name before the #, finds the whole"
        )

    def give_back(self, timeout_s: float) -> list[tuple[Reads | None, list[Packet]]] | None:
        """Take no more calls, and return those that the group has not carried out, in order, when the others are over.

        Return None if commands under way had no answer within ``timeout_s`` seconds: ask again. New calls raise
        Elsewhere, and a `successor` takes them.
        """
        pipeline = self._pipeline
        deadline = time.monotonic() + timeout_s
        with pipeline.lock:
            self._ready = False
            while (taken := pipeline.take_back()) is None and self._error is None:
                if not pipeline.room.wait(deadline - time.monotonic()):
                    self._give_up_if_gone()
                    return None if self._error is None else []
            if taken is None:
                return []
            self._returned = [packet for reads, packets in taken if reads is None for packet in packets]
            polls = self._polls.end()
            pipeline.end_session()
            self._error, self.moved = Elsewhere(), True
        for poll in polls:
            poll.on_news(Elsewhere())
        self._worker.wake()
        return taken

    def _give_up_if_gone(self) -> None:
        """Close if the group was shut down, and the time of all commands under way is over."""
        packets = [packet for sent in self._pipeline.commands.sent.values() for packet in sent.packets]
        if self._endpoints.gone is not None and all(packet.deadline < time.monotonic() for packet in packets):
            self.close(self._endpoints.gone)

    def successor(self, *, keeps_links: bool = False) -> Client:
        """Return a new client of the same group, with a session of its own, over the same connections.

        With ``keeps_links`` these stay open when it closes, because this client needs them.
        """
        made = Client(self._endpoints, self.config, self._clock, self._linger)
        made._keeps_links = keeps_links
        self._successors.append(made)
        return made

    def resend(self, packet: Packet, reads: Reads | None) -> None:
        """Send a packet that another client has given back, also if there is no room for it."""
        pipeline = self._pipeline
        with pipeline.lock:
            if self._error is None:
                self._worker.start()
                lane = pipeline.commands if reads is None else pipeline.queries.get(reads) or pipeline.add_lane(reads)
                lane.close_filling()
                packet.trouble = pipeline.trouble
                pipeline.room.bytes += packet.size
                pipeline.room.calls += len(packet.calls)
                lane.waiting.append(packet)
                pipeline.pump(lane)
                self._worker.wake()
                return
        packet.fail(self._error)

    @property
    def halted(self) -> bool:
        """Return whether the group has refused keys, so that this client waits for `give_back`, or is over."""
        return self._pipeline.halted

    def open_commands(self) -> list[Packet]:
        """Return the packets of commands that have no answer, in order. Later calls go into other packets."""
        with self._pipeline.lock:
            lane = self._pipeline.commands
            lane.close_filling()
            packets = [packet for _, sent in sorted(lane.sent.items()) for packet in sent.packets] + [*lane.waiting]
            packets += [packet for packet in self._returned if not packet.done]
            packets = [packet for packet in packets if packet.sent_calls]
        if packets:
            self._worker.wake()  # so that it sends them now, without waiting for more callers
        return packets

    @property
    def trouble(self) -> Trouble:
        """Why the group does not serve, as far as is known."""
        return self._pipeline.trouble

    # --- the client's own thread --------------------------------------------------------------------------------------

    def _run_due(self) -> float | None:
        """Do what is due, and return when to look again, or None if the client is closed."""
        pipeline = self._pipeline
        with pipeline.lock:
            if self._error is not None:
                return None
            now = time.monotonic()
            pipeline.wakes_always = retired = self._retired
            ends = self._ends(now) if retired else FOREVER
            if ends <= now:
                self.end_session_and_close(
                    ClientClosed("the handle was dropped, and the call had no answer before its deadline")
                )
                return None
            try:
                due = min(pipeline.send_due(now, ends), self._polls.send_due(now))
                self._dismiss_who_waits_in_vain(now)
                in_vain = self._polls.in_vain(now)
            except Exception as error:  # without this thread, callers would wait for ever
                self.close(error)
                return None
        for poll in in_vain:
            poll.on_news(self._endpoints.gone or ClientClosed("the group was shut down"))
        return due

    def _ends(self, now: float) -> float:
        """Return when a client that nobody holds may close, as things are now (invariant 2)."""
        pipeline = self._pipeline
        self._left_at = min(self._left_at, now)
        if not pipeline.room.calls:
            return self._left_at + self._linger
        for lane in pipeline.lanes():
            lane.close_filling()
        packets = [packet for packet in pipeline.packets() if packet.calls]
        is_there = self._endpoints.gone is None
        if any(packet.awaited or (packet.must_arrive and is_there) for packet in packets):
            return FOREVER
        return max(packet.deadline for packet in packets)

    def _dismiss_who_waits_in_vain(self, now: float) -> None:
        """Let callers stop waiting for a group that was shut down, after a part of their time: it may come back."""
        pipeline = self._pipeline
        before, gone = pipeline.trouble.gone, self._endpoints.gone
        if gone is None and before is None:
            return
        pipeline.trouble.gone = gone
        for lane in pipeline.lanes():
            lane.close_filling()  # so that later calls get their own packet, and as much time
        for packet in pipeline.packets():
            if gone is None:
                packet.hopeless_at = FOREVER
            elif packet.hopeless_at == FOREVER and packet.calls:
                packet.hopeless_at = now + max(SHORTEST_WAIT, packet.patience * SHARE_OF_PATIENCE)
            elif packet.hopeless_at <= now:
                packet.dismiss()

    # --- its end ------------------------------------------------------------------------------------------------------

    def hold(self) -> KeepAlive:
        """Return the lifeline, which every object that calls this client must keep. Raise ClientClosed.

        When the last of them is gone, the client closes as soon as invariant 2 allows.
        """
        with self._pipeline.lock:
            if self._error is not None:
                raise own(self._error)
            held = None if self._lifeline is None else self._lifeline()
            if held is None:
                held, wake = KeepAlive(), self._worker.wake
                # The garbage collector calls this function, so it must not take a lock.
                self._lifeline = weakref.ref(held, lambda _: wake())
                self._left_at = FOREVER
            return held

    @property
    def _retired(self) -> bool:
        """Whether nobody can call this client: it has retired, or was held, and every lifeline is gone."""
        return self._refusal is not None or (self._lifeline is not None and self._lifeline() is None)

    @property
    def closed(self) -> bool:
        return self._error is not None

    def end_session_and_close(self, error: BaseException | None = None) -> None:
        """Tell the group that this client's session has ended, then `close`."""
        with self._pipeline.lock:
            if self._error is None:
                self._pipeline.end_session()
        self.close(error)

    def retire(self, say_goodbye: Callable[[], None]) -> None:
        """End the session and close when the group has got all that was sent, and what ``say_goodbye`` sends."""
        pipeline = self._pipeline
        with pipeline.lock:
            if self._error is not None:
                return
            self._refusal, self._ready = ClientClosed(CLOSED), False
            for lane in pipeline.lanes():
                lane.close_filling()
            packets, polls = [packet for packet in pipeline.packets() if packet.calls], self._polls.end()
            say_goodbye()
            pipeline.room.recount(pipeline.packets())  # which wakes whoever waits for room
        for packet in packets:
            if packet.must_arrive:  # a program that ends now waits for it
                packet.dismiss()
            else:
                packet.fail(self._refusal)
        for poll in polls:
            poll.on_news(self._refusal)
        self._worker.wake()

    def close(self, error: BaseException | None = None) -> None:
        """Fail all calls without an answer, whose outcome is not known, and refuse new ones. Safe to call twice."""
        for successor in self._successors:
            successor.close(error)
        error = error or ClientClosed(CLOSED)
        with self._pipeline.lock:
            if self._error is not None:
                if self.moved and not self._successors:
                    self._endpoints.close()
                return
            self._error, self._ready = error, False
            packets, polls = self._pipeline.end(), self._polls.end()
        for packet in packets:
            packet.fail(error)
        for poll in polls:
            poll.on_news(error)
        self._worker.wake()
        if not self._keeps_links:
            self._endpoints.close()

    def _cut_off(self, error: BaseException) -> None:
        """Close, because Ray was shut down in this process and no answer can come. Say what that may have cost."""
        if isinstance(error, ClientClosed):
            packets = [packet for packet in self.open_commands() if not packet.awaited]
            report_unanswered(packets, "the shutdown of Ray in this process")
        self.close(error)

    def abandon(self) -> None:
        """Fail all calls in a forked child. The client goes on in the parent."""
        self._pipeline.lock = threading.RLock()
        self._error, self._ready = ClientClosed(FORKED), False
        for packet in self._pipeline.packets():
            packet.abandon(self._error)


def all_clients() -> list[Client]:
    """Return the clients of this process."""
    return list(_clients)


def _abandon_clients() -> None:
    """Abandon the clients in a forked child, which has none of their threads, and where locks may be held for ever."""
    for client in list(_clients):
        client.abandon()


_clients: weakref.WeakSet[Client] = weakref.WeakSet()
os.register_at_fork(after_in_child=_abandon_clients)
