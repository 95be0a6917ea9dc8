"""A client process's connection to a gateway. All its handles with the same address and credentials share one."""

import contextlib
import logging
import random
import threading
import time
import weakref
from collections import deque
from functools import partial

from rayraft.client.endpoints import PendingReply, ReplyCallback
from rayraft.client.process.interrupts import SafeCondition, SafeEvent, wait_for
from rayraft.client.requests.node_errors import copy_error
from rayraft.client.waiting import WaitableFuture
from rayraft.errors import AccessDenied, BadConfiguration, GatewayError, RayraftError
from rayraft.gateway import protocol
from rayraft.gateway.dialing import HandshakeTimeout, dial
from rayraft.gateway.handshake import Untrusted
from rayraft.gateway.tokens import Credentials
from rayraft.gateway.url import GatewayAddress
from rayraft.links.frames import Kind
from rayraft.links.link import Link, LinkLost, link_thread
from rayraft.util.backoff import Backoff
from rayraft.util.per_process import PerProcess, Process, current_process, per_process_lock

log = logging.getLogger("rayraft")
INITIAL_BACKOFF, MAX_BACKOFF = 0.05, 2.0  # seconds between attempts to connect
MAX_SILENT_CHECKS = 3  # heartbeat intervals without a byte from the gateway, after which the connection is replaced
CHECKS_PER_PING = 3
ROUND_TRIP_SAMPLES = 5
REQUEST_RETRY_SECONDS = 0.05
FIRST_CONTACT_SECONDS = 3.0  # an address that has never worked is probably wrong, so it gets only this long
_PING = protocol.encode_request(protocol.Ping())
_RNG = random.SystemRandom()  # unaffected by the application's seed and by forks


class GatewayConnection:
    """Keeps a link to a gateway open. TCP cannot tell whether the far end of a tunnel is alive, so heartbeats do.

    1. `call` never blocks, and calls ``done`` exactly once. Without a link, it fails at once with the reason.
    2. Only the connection's thread dials. It exits, and closes the link, once nothing refers to this object.
    """

    def __init__(self, address: GatewayAddress, credentials: Credentials) -> None:
        self.address, self.credentials = address, credentials
        self.link: Link | None = None
        self.python = (0, 0)  # the gateway's version, known after the first handshake
        self.error: BaseException = GatewayError(f"the gateway at {address} has not responded")  # why there is no link
        self._round_trips: deque[float] = deque(maxlen=ROUND_TRIP_SAMPLES)
        self._silent_checks = self._checks = 0
        self._backoff = Backoff(INITIAL_BACKOFF, MAX_BACKOFF)
        self._wakeup = SafeEvent()
        self._changed = SafeCondition()  # notified after each attempt to connect
        self._attempts = 0

    def start(self) -> None:
        """Start dialing. Until then, every call fails."""
        link_thread()  # the dial may end during the exit drain, when a thread may fail to start
        arguments = weakref.ref(self), self._wakeup, current_process()
        threading.Thread(target=_run, args=arguments, name="rayraft-gateway-client", daemon=True).start()

    @property
    def is_up(self) -> bool:
        return (link := self.link) is not None and not link.lost

    @property
    def round_trip(self) -> float:
        """The round trip to the gateway, in seconds."""
        return min(self._round_trips.copy(), default=0.0)

    def call(self, kind: Kind, body: bytes, done: ReplyCallback) -> PendingReply | None:
        link = self.link
        if link is not None and (sent := link.call(kind, body, done)) is not None:
            return sent
        if link is None or link.lost:
            done(copy_error(self.error))
        else:
            done(GatewayError(f"the network to the gateway at {self.address} is congested"))
        return None

    def request[T](self, request: protocol.ControlRequest, result_type: type[T], timeout_s: float) -> T:
        """Return the result of a control request, which is resent after an outage, or raise the gateway's error.

        Raise GatewayError after ``timeout_s`` seconds, or as soon as it is clear that retrying does not help.
        """
        deadline, data = time.monotonic() + timeout_s, protocol.encode_request(request)
        while self._wait_for_link(deadline):
            reply = WaitableFuture()
            self.call(Kind.CONTROL, data, reply.set_result)
            if not wait_for(reply.wait_done, deadline - time.monotonic()):
                break
            outcome = protocol.decode_reply(reply.result(), result_type)
            if not isinstance(outcome, BaseException):
                return outcome
            if not isinstance(outcome, GatewayError):
                raise outcome
            time.sleep(REQUEST_RETRY_SECONDS)
        if self.is_up:
            raise GatewayError(
                f"the gateway at {self.address} did not reply within {timeout_s:g} s. Check the network, and that the "
                "Ray head is up"
            )
        raise copy_error(self.error)

    def _wait_for_link(self, deadline: float) -> bool:
        """Return whether there is a link before the deadline. Raise the error of an attempt that was refused."""
        with self._changed:
            attempts, give_up_at = self._attempts, time.monotonic() + FIRST_CONTACT_SECONDS

            def is_refused() -> bool:
                is_transient = isinstance(self.error, GatewayError) and not isinstance(self.error, _REFUSALS)
                is_absent = self.python == (0, 0) and not isinstance(self.error, HandshakeTimeout)
                is_hopeless = is_absent and time.monotonic() > give_up_at
                return self._attempts > attempts and (is_hopeless or not is_transient)

            if not self.is_up:
                self._wakeup.set()
                wait = partial(self._changed.wait_for, lambda: self.is_up or is_refused())
                wait_for(wait, deadline - time.monotonic())
            if not self.is_up and is_refused():
                raise copy_error(self.error)
        return self.is_up and time.monotonic() < deadline

    # --- the connection's thread --------------------------------------------------------------------------------------

    def _step(self) -> float:
        """Check or replace the link, and return the seconds until the next step."""
        link = self.link
        if link is None or link.lost:
            pause = self._backoff.next_jittered()
            return protocol.HEARTBEAT_SECONDS if self._dial() else pause
        # Checks are counted instead of seconds, so that a stall of this process is not taken for silence.
        self._silent_checks = 0 if link.was_active else self._silent_checks + 1
        link.was_active, self._checks = False, self._checks + 1
        self._backoff.reset()
        if self._silent_checks >= MAX_SILENT_CHECKS:
            link.close(LinkLost("no heartbeat"))
        elif self._checks % CHECKS_PER_PING == 0:
            self._ping(link)
        return protocol.HEARTBEAT_SECONDS

    def _dial(self) -> bool:
        process = current_process()
        link, reference = None, weakref.ref(self)  # the link must not keep this object alive
        try:
            sock, self.python = dial(self.address, self.credentials)
        except RayraftError as error:
            if self.python != (0, 0) and isinstance(error, _REFUSALS) and str(error) != str(self.error):
                log.warning("%s", error)  # a watch without a timeout would wait in silence
            self.error = copy_error(error)
            self.error.__context__ = None
        else:
            process.park_if_inherited()
            self.error = _lost_error(self.address, LinkLost("closed"))
            self._silent_checks = 0
            self._round_trips.clear()
            on_end = partial(_on_link_closed, reference)
            link = Link(sock, on_end, partial(_lost_error, self.address), ping=_PING)
            self._ping(link)
        with self._changed:
            self.link, self._attempts = link, self._attempts + 1
            self._changed.notify_all()
        return link is not None

    def _ping(self, link: Link) -> None:
        sent_at, samples = time.monotonic(), self._round_trips

        def on_reply(answer: bytes | BaseException) -> None:
            if isinstance(answer, bytes):
                samples.append(time.monotonic() - sent_at)

        link.call(Kind.CONTROL, _PING, on_reply)


_REFUSALS = AccessDenied, Untrusted, BadConfiguration


def _run(reference: weakref.ref[GatewayConnection], wakeup: threading.Event, process: Process) -> None:
    link = None
    while process.is_current and (connection := reference()) is not None:
        wakeup.clear()
        pause, link = connection._step(), connection.link
        del connection
        if wakeup.wait(pause):
            time.sleep(_RNG.uniform(0, INITIAL_BACKOFF))  # a restarted gateway's clients must not arrive at once
    process.park_if_inherited()
    if link is not None:
        link.close(LinkLost("the client was closed"))


def _lost_error(address: GatewayAddress, error: LinkLost) -> GatewayError:
    return GatewayError(f"lost the connection to the gateway at {address} ({error})")


def _on_link_closed(reference: weakref.ref[GatewayConnection], error: LinkLost) -> None:
    if (connection := reference()) is not None:
        connection.error = _lost_error(connection.address, error)
        connection._wakeup.set()


_connections = PerProcess(weakref.WeakValueDictionary[tuple[GatewayAddress, Credentials], GatewayConnection])
_lock = per_process_lock()


def connection_to(address: GatewayAddress, credentials: Credentials) -> GatewayConnection:
    """Return this process's connection, which dials in the background."""
    with _lock():
        with contextlib.suppress(KeyError):
            return _connections()[address, credentials]
        connection = GatewayConnection(address, credentials)
        connection.start()
        _connections()[address, credentials] = connection
        return connection
