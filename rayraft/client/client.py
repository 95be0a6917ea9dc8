"""The client's lifecycle: closing when unused, draining at exit, and handing back calls whose keys moved."""

import logging
import sys
import threading
import time
import weakref
from collections.abc import Callable, Collection
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

from rayraft.client.config import ClientConfig
from rayraft.client.endpoints import Endpoints
from rayraft.client.guarded.room import WaitingRoom
from rayraft.client.hints import is_in_finalizer
from rayraft.client.process.celery_tasks import wait_in_celery_tasks
from rayraft.client.process.interrupts import try_acquire
from rayraft.client.process.owner import CallOwner
from rayraft.client.process.process_exit import LOCK_TIMEOUT_SECONDS, ExitStage, call_at_exit
from rayraft.client.process.unawaited import Work, current_work, record_unawaited
from rayraft.client.reads import Reads
from rayraft.client.requests.lane import CallLane, SentRequest
from rayraft.client.requests.node_errors import copy_error
from rayraft.client.requests.pipeline import Pipeline
from rayraft.client.requests.session import OPEN_SESSION_REQUEST_NUMBER
from rayraft.client.requests.streaming import unmix
from rayraft.client.results import Packet, Result
from rayraft.client.started import unfinished_commands
from rayraft.client.watches.polls import ChangeFeedPolls, PollCallback
from rayraft.errors import BadCall, ClientClosed, WrongGroup
from rayraft.machine.api.change_feed import Poll
from rayraft.machine.sharding.shard import Elsewhere
from rayraft.machine.streamed_queries import STREAMED_QUERY, is_streamed
from rayraft.machine.wire.wait_polls import WaitPoll
from rayraft.util.locks import new_rlock
from rayraft.util.per_process import current_process, reset_after_fork
from rayraft.util.uptime import uptime

if TYPE_CHECKING:
    from rayraft.client.redirect import Redirect

FORKED_MESSAGE = (
    "this process was forked from one that uses Ray, and Ray does not work in a forked process: start it with the "
    "'spawn' or 'forkserver' method instead, or connect only after the fork. Under gunicorn --preload, call "
    "rayraft.connect in the application's lifespan or in the post_fork hook, not at import time"
)
FORKED_CALL_MESSAGE = (
    "this call was made before this process was forked, so only the parent process receives its reply. Wait for the "
    "result before forking"
)
CLOSED_MESSAGE = "the handle was closed before the call received a reply"
DROPPED_MESSAGE = "the handle was dropped, and the call received no reply before its deadline"
WRONG_SHARD_MESSAGE = (
    "this group is one shard of a sharded object, and another shard owns the keys of this call, so the call had no "
    "effect. To connect to the whole object, call rayraft.connect(name) with the part of the name before the #"
)
SHUTDOWN_CHECK_SECONDS = 5.0  # how often a draining client checks whether its group was shut down
UNREACHABLE_REPORT_SECONDS = 0.5  # the minimum interval between calls of `Client.on_unreachable`
SIBLING_CHECK_SECONDS = 0.1  # how often an unused client checks whether its archived sibling still has pending calls
# A group that was shut down may be restarted. Calls wait for that for this fraction of their timeout, but at least this
# many seconds.
MIN_RESTART_GRACE_SECONDS, RESTART_GRACE_FRACTION = 5.0, 0.2
GONE_GRACE_SECONDS = 1.0  # for a destroyed or replaced group: time for one more lookup, in case it was restored

live_clients: weakref.WeakSet[Client] = weakref.WeakSet()  # all clients in this process

log = logging.getLogger("rayraft")
WARN_AFTER_SECONDS = 2.0  # how long to wait before logging a warning at exit
WAIT_WITHOUT_TIMEOUT_SECONDS = 30.0  # for commands with an infinite timeout, because the process must exit
ALREADY_REPORTED_DEADLINE = -inf  # the deadline of a packet that has been logged and need not be waited for again


class KeepAlive:
    """A token held by every object that can call a client. The client closes once none is held (`Client.hold`)."""

    __slots__ = ("__weakref__",)


class Client(Pipeline):
    """An application's connection to one group.

    1. The client closes itself once nothing holds it and every call has a reply. Because the group may be permanently
       lost, it also closes without replies once every deadline has passed and no caller is waiting. For `command_soon`,
       it stays open until the group is known to be shut down.
    2. When the group rejects a request because another shard owns its keys, it has applied all earlier requests and no
       later ones. The unapplied requests wait, in order, for `drain`.
    3. Clients that share endpoints share one lock. A call that fails at once fails the watches of all of them, so
       separate locks would be acquired in both orders.
    """

    def __init__(
        self,
        endpoints: Endpoints,
        config: ClientConfig | None = None,
        clock: Callable[[], float] = uptime,
        linger_s: float = 0.0,
        *,
        lock: threading.RLock | None = None,
    ) -> None:
        """``linger_s`` is how many seconds an unheld client stays open for the next `hold`."""
        super().__init__(endpoints, config or ClientConfig(), clock, lock or new_rlock())
        self.on_keys_moved: Callable[[Client], None] | None = None  # called when a shard rejects keys
        self.on_unreachable: Callable[[], None] | None = None  # called repeatedly while calls or polls are failing
        self._next_unreachable_report_at = 0.0
        self.redirect: Redirect | None = None  # set if the group is a whole object, which may be sharded later
        self._polls = ChangeFeedPolls(
            endpoints,
            self.sender.leader_tracker,
            self.node_errors,
            self.config,
            self.lock,
            self.thread.wake,
            self.thread.call_unlocked,
        )
        self.waiting_room = WaitingRoom(self)
        self._successor_clients: list[Client] = []  # clients that share these connections
        self.archived_sibling: Client | None = None  # set by `rayraft.client.durability.archived_client`
        self._keeps_links_open = False
        self._expects_final_calls = False  # keeps the client open during `retire`
        self._drained: list[Packet] = []  # commands handed to other clients by `drain`
        self._keep_alive: weakref.ref[KeepAlive] | None = None
        self._linger_s = linger_s
        self._unused_since = inf
        self._close_reason: BaseException | None = None  # why the client is closed
        self.provider: Callable[[], Any] = lambda: None  # a weak reference to the `ClientProvider` that owns it
        self.owners = weakref.WeakSet[CallOwner]()  # the open handles that share it (`rayraft.client.process.pool`)
        self.has_had_several_owners = False
        live_clients.add(self)
        reset_after_fork(self, Client.abandon)
        call_at_exit(ExitStage.DRAIN, wait_for_pending_commands)
        if "celery" in sys.modules:
            wait_in_celery_tasks(end_request)

    def start(self) -> None:
        """Start the thread now. If gevent patched before the first call, a greenlet would block on a native queue."""
        with self.lock:
            self.thread.start()

    def _replacement(self, timeout_s: float, owner: CallOwner | None) -> Client:
        current_process()
        if (provider := (owner or self).provider()) is None:
            raise ClientClosed(FORKED_MESSAGE)
        client: Client = provider.client(timeout_s)[0]
        return client

    def is_responsive(self) -> bool:
        """Return whether an exit hook may use this client: it belongs to this process, and its lock is not stuck."""
        acquired: list[bool] = []
        try:
            return self.process.is_current and try_acquire(self.lock, LOCK_TIMEOUT_SECONDS, acquired)
        finally:
            if acquired:
                self.lock.release()

    def command_soon(self, call: bytes, timeout_s: float) -> Result:
        """Send one encoded command in the background, sharing a packet with the next call if one follows at once.

        Otherwise the client thread sends it as soon as it runs. The client stays open until the reply arrives. Unlike
        other calls, this one bypasses admission control and is accepted during `retire`. Raise ClientClosed.
        """
        with self.lock:
            if self._close_reason is not None:
                raise copy_error(self._close_reason)
            if self.thread.started is None:
                self.thread.start()
            try:
                self.backlog.size += len(call)
                self.backlog.calls += 1
                packet = self.backlog.commands.current_packet
                packet.must_deliver = True
                record_unawaited(packet)
                result = packet.add(call, timeout_s)
                packet.mark_retrieved((len(packet.calls) - 1,))  # the call is not the user's
                self.thread.wake()
            except BaseException:
                self.sender.repair_after_interrupt()
                raise
        return result

    def poll(
        self, poll: Poll | WaitPoll, on_response: PollCallback, owner: CallOwner | None = None
    ) -> Callable[[], None]:
        """Send a long poll for events. ``on_response`` receives the response, on any thread.

        Return a function that cancels the poll. Raise ClientClosed or Elsewhere.
        """
        with self.lock:
            if (error := self.backlog.new_call_error or (owner.error if owner else None)) is not None:
                raise copy_error(error)
            self.thread.start()
            return self._polls.add(poll, on_response, owner)

    def leave_waiting_lines(self) -> None:
        """Tell the leader once that no call waits here anymore. If that is lost, it finds out after a timeout."""
        with self.lock:
            if (poll := self.waiting_room.last_poll()) is not None and self._close_reason is None:
                node = self.sender.leader_tracker.target_node(time.monotonic())
                self.endpoints.poll(node, poll.encode(), lambda _: None)

    def pending_commands(self) -> list[Packet]:
        """Return the batches of commands that await a reply, in order. Later calls go into new batches."""
        if not self.process.is_current or not (self.backlog.calls or self._drained):
            return []
        acquired: list[bool] = []
        try:
            if try_acquire(self.lock, LOCK_TIMEOUT_SECONDS, acquired):
                self.backlog.join_direct_call()
                self.backlog.commands.close_current_packet()
            returned = self._packets_sent_indirectly()
            packets = [packet for packet in self.backlog.commands.packets() + returned if packet.sent_call_count]
        finally:
            if acquired:
                self.lock.release()
        if not acquired:
            report_unanswered(packets, "a thread blocked the client")
            return []
        if packets:
            self.thread.wake()  # send them now, without waiting for more callers
        return packets

    def _packets_sent_indirectly(self) -> list[Packet]:
        """Return the pending commands that are in no lane, because other clients or packets carry them."""
        return [packet for packet in self._drained + self.backlog.commands.split_packets if not packet.done]

    # --- keys owned by other shards -----------------------------------------------------------------------------------

    def _on_wrong_shard(self, lane: CallLane, refused: SentRequest) -> None:
        if self.on_keys_moved is not None:
            self.thread.call_unlocked(self.on_keys_moved, self)
            self._halt_for_key_move()
            # Queries can be resent to any shard, in any order.
            lane.sent_requests, lane.queued_packets = lane.requeued_from(refused.number if lane.reads is None else 0)
        elif lane.reads is None:
            self.close(BadCall(WRONG_SHARD_MESSAGE))  # no later command in this session would be applied
        else:
            self.sender.fail(lane, refused, BadCall(WRONG_SHARD_MESSAGE))

    def _halt_for_key_move(self) -> None:
        self.sender.halted, self.backlog.new_call_error = True, self.backlog.new_call_error or Elsewhere()
        self.backlog.changed.notify_all()

    def drain(self, *, stays_open: bool = False, is_removed: bool = False) -> list[tuple[Reads | None, Packet]]:
        """Stop accepting calls, wait for the executed ones to complete, and return the unexecuted ones in order.

        This blocks while the group has no quorum. New calls raise Elsewhere and must go to a `successor`.
        ``is_removed`` means that the shard is no longer part of the object, so it may never reply.
        """
        with self.lock:
            self._halt_for_key_move()
            self.backlog.join_direct_call()
            while self.backlog.commands.sent_requests.keys() - {OPEN_SESSION_REQUEST_NUMBER}:
                if not self.backlog.wait(SHUTDOWN_CHECK_SECONDS):
                    if is_removed:
                        self._fail_commands_in_flight()
                    else:
                        self._close_if_shut_down()
            if self.closed:
                return []
            drained = self._take_calls_in_order()
            self.backlog.recount()
            self._drained = [packet for reads, packet in drained if reads is None]
            drained = [run for reads, packet in drained for run in _without_streaming(reads, packet)]
            polls = self._polls.take_all()
            self.leave_waiting_lines()
            self.sender.end_session()
            if not stays_open:
                self._close_reason = self.backlog.new_call_error = Elsewhere()
        for poll in polls:
            self.thread.call_unlocked(poll.on_response, Elsewhere())
        self.thread.wake()
        return drained

    def _take_calls_in_order(self) -> list[tuple[Reads | None, Packet]]:
        """Empty all lanes. Each query comes just before the first command that waits for it, or else last."""
        held_commands = self.backlog.commands.held_commands
        queries = {packet: lane.reads for lane in self.backlog.queries.values() for packet in lane.clear()}
        calls: list[tuple[Reads | None, Packet]] = []
        for command in self.backlog.commands.clear():
            calls += [(queries.pop(query), query) for query in held_commands.get(command, ()) if query in queries]
            calls.append((None, command))
        return calls + [(reads, query) for query, reads in queries.items()]

    def _fail_commands_in_flight(self) -> None:
        """Give up on a removed shard. It may have applied these commands before its keys moved, so none is resent."""
        error = self.node_errors.timeout_error(
            "the shard was removed before it replied",
            "Read the state to check whether the command took effect",
            outcome_known=False,
        )
        for sent in [*self.backlog.commands.sent_requests.values()]:
            self.sender.fail(self.backlog.commands, sent, error)

    def _report_if_unreachable(self, now: float) -> None:
        """Call ``on_unreachable`` while calls fail: that is the only sign that a removed shard's keys have moved."""
        is_failing = (self.backlog.calls and self.node_errors.reasons) or self._polls.are_failing
        if self.on_unreachable is not None and is_failing and now >= self._next_unreachable_report_at:
            self._next_unreachable_report_at = now + UNREACHABLE_REPORT_SECONDS
            self.thread.call_unlocked(self.on_unreachable)

    def _close_if_shut_down(self) -> None:
        """Close if the group was shut down and all commands in flight are past their deadlines."""
        gone = self.endpoints.shutdown_error
        if gone is not None and all(packet.deadline < time.monotonic() for packet in self.backlog.commands.in_flight()):
            self.close(gone)

    @property
    def has_lost_keys(self) -> bool:
        """Whether this client or its archived sibling is halted, so that both must be drained and replaced."""
        return self.sender.halted or (self.archived_sibling is not None and self.archived_sibling.sender.halted)

    @property
    def is_drained(self) -> bool:
        """Whether `drain` was called after keys moved to another shard, so new calls need a new client."""
        return isinstance(self._close_reason, Elsewhere)

    def successor(self, *, keeps_links: bool = False) -> Client:
        """Return a new client for the same group, with its own session, that shares these connections.

        With ``keeps_links``, closing the new client leaves the connections open for this one.
        """
        client = Client(self.endpoints, self.config, self.session.clock, self._linger_s, lock=self.lock)
        client._keeps_links_open = keeps_links
        self._successor_clients.append(client)
        return client

    def resend(self, packet: Packet, reads: Reads | None) -> None:
        """Send calls that another client's `drain` returned unexecuted, ignoring the limits on pending calls."""
        with self.lock:
            if self._close_reason is None:
                self.thread.start()
                if reads is None:
                    self.query_order.rerouted_commands.append(packet)
                else:
                    self.query_order.rerouted_queries.append(packet)
                self._send_packet(self.backlog.lane(reads), packet)
                self.thread.wake()
                return
        self.thread.call_unlocked(packet.fail, self._close_reason)

    # --- the client thread --------------------------------------------------------------------------------------------

    def _run_due_work(self) -> float | None:
        with self.lock:
            if self._close_reason is not None:
                return None
            now = time.monotonic()
            self.sender.wake_on_every_reply = retired = self._retired and not self._expects_final_calls
            ends = self._idle_close_time(now) if retired else inf
            if ends <= now:
                if self.redirect is not None:
                    self.redirect.release()
                self.end_session_and_close(ClientClosed(DROPPED_MESSAGE))
                return None
            try:
                release_at = self.sender.release_replies(now, self.waiting_room.calls)
                due = min(self.sender.send_due(now, min(ends, release_at)), self._polls.send_due(now))
                self._release_waiters_after_shutdown(now)
                if self.on_unreachable is not None:
                    self._report_if_unreachable(now)
                expired = self._polls.take_expired(now, self.waiting_room.calls)
            except Exception as error:  # without this thread, callers would wait forever
                self.close(error)
                return None
        for poll in expired:
            self.thread.call_unlocked(
                poll.on_response, self.endpoints.shutdown_error or ClientClosed("the group was shut down")
            )
        return due

    def expects_replies(self, now: float) -> bool:
        """Return whether a call would keep this client or its archived sibling open without a handle."""
        with self.lock:
            return any(
                each.backlog.calls and each._last_deadline() > now
                for each in (self, self.archived_sibling)
                if each is not None and each.process.is_current and not each.closed
            )

    def _idle_close_time(self, now: float) -> float:
        """Return the earliest time at which a client that no handle uses may close (invariant 1)."""
        self._unused_since = min(self._unused_since, now)
        sibling = self.archived_sibling  # it shares this client's lock
        if sibling is not None and sibling.backlog.calls and sibling._idle_close_time(now) > now:
            return now + SIBLING_CHECK_SECONDS
        return self._last_deadline() if self.backlog.calls else self._unused_since + self._linger_s

    def _last_deadline(self) -> float:
        """Return the time after which no pending call needs a reply, which is never while a caller waits."""
        packets, is_there = self.backlog.close_packets(), self.endpoints.shutdown_error is None
        if any(packet.waiter_count or (packet.must_deliver and is_there) for packet in packets):
            return inf
        return max(packet.deadline for packet in packets)

    def _release_waiters_after_shutdown(self, now: float) -> None:
        """Release callers waiting on a group that was shut down, after a grace period in which it may restart."""
        before, gone = self.node_errors.shutdown_error, self.endpoints.shutdown_error
        if gone is None and before is None:
            return
        self.node_errors.shutdown_error = gone
        is_replaced = isinstance(gone, WrongGroup)
        packets = self.backlog.close_packets()  # later calls get their own packet and a full grace period
        for packet in packets:
            if gone is None:
                packet.stop_waiting_at = inf
            elif is_replaced and packet.stop_waiting_at > now + GONE_GRACE_SECONDS:
                packet.stop_waiting_at = now + GONE_GRACE_SECONDS
            elif packet.stop_waiting_at == inf:
                packet.stop_waiting_at = now + max(
                    MIN_RESTART_GRACE_SECONDS, packet.max_timeout * RESTART_GRACE_FRACTION
                )
            elif packet.stop_waiting_at <= now and packet.waiter_count:
                self.thread.call_unlocked(packet.release_waiters)
        if is_replaced and any(packet.stop_waiting_at <= now for packet in packets):
            for call in self.waiting_room.calls():  # their callers do not wait for the packets of their attempts
                call.outcome.stop_waiting_at = now
                self.thread.call_unlocked(call.outcome.release_waiters)

    # --- closing ------------------------------------------------------------------------------------------------------

    def hold(self) -> KeepAlive:
        """Return the token that every user of this client must hold. Raise ClientClosed.

        Once the last reference to it is dropped, the client closes as soon as invariant 1 allows.
        """
        with self.lock:
            if self._close_reason is not None:
                raise copy_error(self._close_reason)
            held = None if self._keep_alive is None else self._keep_alive()
            if held is None:
                held, wake = KeepAlive(), self.thread.wake
                # The garbage collector calls this function, so it must not take a lock.
                self._keep_alive = weakref.ref(held, lambda _: wake())
                self._unused_since = inf
            return held

    @property
    def _retired(self) -> bool:
        """Whether no more calls can arrive, because `retire` was called or no handle uses the client."""
        return isinstance(self.backlog.new_call_error, ClientClosed) or (
            self._keep_alive is not None and self._keep_alive() is None
        )

    @property
    def closed(self) -> bool:
        return self._close_reason is not None

    def take_calls_of(self, owner: CallOwner) -> list[Callable[[BaseException], None]]:
        """Return functions that fail the owner's pending calls and polls. Hold the lock, but call them without it."""
        failures: list[Callable[[BaseException], None]] = [*self._polls.take_callbacks_of(owner)]
        for packet in self.backlog.close_packets() + self.backlog.commands.split_packets:
            if positions := [at for at in range(len(packet.calls)) if packet.owners.get(at) is owner]:
                failures.append(partial(packet.abort, positions))
        for lane in self.backlog.queries.values():
            lane.may_extend_held_packet = False
        self.backlog.changed.notify_all()
        return [*failures, lambda _: self.waiting_room.review_calls(), lambda _: self.thread.wake()]

    def end_session_and_close(self, error: BaseException | None = None) -> None:
        """Notify the group that this client's session has ended, then `close`."""
        if self.lock._is_owned() and is_in_finalizer():  # type: ignore[attr-defined]
            self.thread.call_unlocked(self.end_session_and_close, error)
            return
        if self.archived_sibling is not None:
            self.archived_sibling.end_session_and_close(error)
        with self.lock:
            if self._close_reason is None:
                self.leave_waiting_lines()
                self.sender.end_session()
        self.close(error)

    def retire(self, send_final_calls: Callable[[], None]) -> None:
        """End the session and close once the group has received all calls, including those from
        ``send_final_calls``. The archived sibling is retired too.
        """
        if self.lock._is_owned() and is_in_finalizer():  # type: ignore[attr-defined]
            self.thread.call_unlocked(self.retire, send_final_calls)
            return
        with self.lock:
            if self._close_reason is not None:
                return
            error, clients = ClientClosed(CLOSED_MESSAGE), [self, *filter(None, [self.archived_sibling])]
            for client in clients:
                client.backlog.new_call_error = error
                client.backlog.changed.notify_all()
            packets = [packet for client in clients for packet in client.backlog.close_packets()]
            polls = [poll for client in clients for poll in client._polls.take_all()]
            for client in clients:
                client._expects_final_calls = True
        try:
            send_final_calls()
        finally:
            for client in clients:
                client._expects_final_calls = False
        for packet in packets:
            if packet.must_deliver:  # an exiting process waits for this packet
                self.thread.call_unlocked(packet.release_waiters)
            else:
                self.thread.call_unlocked(packet.fail, error)
        for poll in polls:
            self.thread.call_unlocked(poll.on_response, error)
        for client in clients:
            client.thread.wake()

    def close(self, error: BaseException | None = None) -> None:
        """Fail all pending calls, whose outcome is unknown, and reject new ones. This is idempotent."""
        for successor in self._successor_clients:
            successor.close(error)
        error = error or ClientClosed(CLOSED_MESSAGE)
        with self.lock:
            if self._close_reason is not None:
                if self.archived_sibling is not None:  # it may still be draining
                    self.archived_sibling.close(error)
                if self.is_drained and not self._successor_clients:
                    self.thread.call_unlocked(self.endpoints.close)
                return
            self._close_reason = self.backlog.new_call_error = error
            packets, polls = (
                [packet for lane in self.backlog.lanes() for packet in lane.clear()],
                self._polls.take_all(),
            )
            self.backlog.recount()
        if self.archived_sibling is not None:
            self.archived_sibling.close(error)
        if self.redirect is not None:
            self.thread.call_unlocked(self.redirect.close)
        for packet in packets:
            self.thread.call_unlocked(packet.fail, error)
        for poll in polls:
            self.thread.call_unlocked(poll.on_response, error)
        self.thread.wake()
        self.waiting_room.review_calls()
        if not self._keeps_links_open:
            self.thread.call_unlocked(self.endpoints.close)

    def _on_ray_shutdown(self, error: BaseException) -> None:
        """Close because Ray was shut down in this process, and log the commands that may have been lost."""
        packets = [packet for packet in self.pending_commands() if not packet.waiter_count]
        self.thread.call_unlocked(report_unanswered, packets, "the shutdown of Ray in this process")
        self.close(error)

    def abandon(self) -> None:
        """Fail all calls in a forked child. The client keeps working in the parent."""
        self.lock = self.thread.lock = new_rlock()
        self._close_reason = self.backlog.new_call_error = ClientClosed(
            FORKED_CALL_MESSAGE if self.gateway is not None else FORKED_MESSAGE
        )
        outcomes = [call.outcome for call in self.waiting_room.calls()]
        for packet in self.backlog.packets() + self._packets_sent_indirectly() + outcomes:
            if not packet.done:
                packet.abandon(self._close_reason)


def _without_streaming(reads: Reads | None, packet: Packet) -> list[tuple[Reads | None, Packet]]:
    """Return a packet's calls in a form that any shard accepts."""
    if STREAMED_QUERY in packet.call_counts and packet.seal():
        return unmix(packet)
    return [(reads, packet)]


def wait_for_pending_commands(event: str) -> None:
    """Call `wait_for_replies` for this process's pending commands, excluding any sent during the wait."""
    wait_for_replies([packet for client in list(live_clients) for packet in client.pending_commands()], event)
    wait_for_replies(_unattended_waiting_commands(), event)
    log_leftovers()


def commands_left_by(work: Work) -> list[Packet]:
    """Return the pending commands that ``work`` has sent and that no caller waits for."""
    packets = [packet for client in list(live_clients) for packet in client.pending_commands()]
    unattended = [packet for packet in packets if packet.must_deliver or _has_unattended_calls(packet)]
    return [packet for packet in unattended + _unattended_waiting_commands() if work.has_sent(packet)]


def end_request(event: str = "the end of this request") -> None:
    """Wait for the commands of the web request or task that this thread has served, and begin its next one."""
    work = current_work()
    Work().begin()
    wait_for_replies(commands_left_by(work), event)


def _has_unattended_calls(packet: Packet) -> bool:
    """A call whose caller has timed out or was cancelled is attended, because that caller knows of the doubt."""
    return packet.waiter_count + len(packet._retrieved or ()) < len(packet.calls)


def _unattended_waiting_commands() -> list[Packet]:
    waiting = [call for client in list(live_clients) for call in client.waiting_room.calls() if call.reads is None]
    outcomes = [call.outcome for call in waiting] + unfinished_commands()
    # One that a thread is blocked on belongs to a daemon thread or another task.
    return [outcome for outcome in outcomes if not outcome.done and not outcome.waiter_count]


def log_leftovers() -> None:
    """Log the results of waiting commands that no caller has received."""
    for client in list(live_clients):
        if client.process.is_current:
            client.waiting_room.log_leftovers()


def wait_for_replies(packets: Collection[Packet], event: str) -> None:
    """Wait until the commands in ``packets`` have replies or time out, and log how many have no reply.

    ``event`` describes what is exiting, for the log. Ctrl-C cancels the wait, and it is not resumed.
    """
    packets = [packet for packet in packets if packet.deadline != ALREADY_REPORTED_DEADLINE]
    if all(packet.node_errors is not None and packet.node_errors.is_gone for packet in packets):
        report_unanswered(packets, event)
        return
    try:
        _wait_for_packets(packets, time.monotonic() + WARN_AFTER_SECONDS)
        now = time.monotonic()
        left = max(WAIT_WITHOUT_TIMEOUT_SECONDS if each.deadline == inf else each.deadline - now for each in packets)
        if left > 0 and (commands := _describe_pending(packets)):
            text = "%s still pending: %s will wait up to %.0f s (press Ctrl-C to stop waiting)%s"
            log.warning(text, commands, event, left, _missing_reply_reasons(packets))
            _wait_for_packets(packets, now + left)
    finally:
        report_unanswered(packets, event)


def _wait_for_packets(packets: list[Packet], until: float) -> None:
    for packet in packets:
        packet.wait(max(0.0, min(packet.deadline, until) - time.monotonic()))


def report_unanswered(packets: Collection[Packet], event: str) -> None:
    """Log how many commands have no reply, once per packet. ``event`` describes what ended the wait."""
    if commands := _describe_pending(packets):
        log.warning(
            "%s received no reply before %s and may or may not take effect%s",
            commands,
            event,
            _missing_reply_reasons(packets),
        )
    for packet in packets:
        packet.deadline = ALREADY_REPORTED_DEADLINE
        if not packet.done:
            packet.mark_retrieved()


def _describe_pending(packets: Collection[Packet]) -> str:
    """Return a count such as "3 commands", or an empty string if there are none to report."""
    pending = [packet for packet in packets if not packet.done and packet.deadline != ALREADY_REPORTED_DEADLINE]
    count = sum(packet.sent_call_count for packet in pending)
    count -= sum(
        is_streamed(call) for packet in pending if STREAMED_QUERY in packet.call_counts for call in packet.calls
    )
    if not count:
        return ""
    return "1 command" if count == 1 else f"{count} commands"


def _missing_reply_reasons(packets: Collection[Packet]) -> str:
    """Return the known reasons for the missing replies, one sentence per client."""
    reasons = {str(packet.node_errors) for packet in packets if packet.node_errors is not None and not packet.done}
    return "".join(f". {why}" for why in sorted(reasons) if why)
