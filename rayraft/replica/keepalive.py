"""Keeping the leader in place during work that cannot be split into turns: an upgrade, or a large call or message."""

from collections.abc import Callable
from typing import Any

from rayraft.machine.user_code import UserCall
from rayraft.raft.types import NO_NODE, AnyMessage, Heartbeat, HeartbeatResponse
from rayraft.replica.queries.standby_thread import Standby
from rayraft.replica.shared import Shared

MAX_ELECTION_TIMEOUTS = 30  # work that takes longer counts as hung
MAX_UPGRADE_ELECTION_TIMEOUTS = 600  # an upgrade has passed a dry run, and another leader would be just as slow


def is_keepalive(message: AnyMessage) -> bool:
    """Return whether ``message`` comes from `Keepalive`. The core stamps all of its heartbeats and responses."""
    return isinstance(message, (Heartbeat, HeartbeatResponse)) and not message.stamp


class Keepalive:
    """Sends heartbeats, or a follower's responses, from a standby thread while the node thread is in `run`.

    1. The messages confirm no read and extend no lease. They postpone elections, and announce the commit index, so that
       the followers apply a slow entry at the same time as the leader.
    2. The work touches only the state machine, so the standby thread has the transport to itself.
    3. A turn that calls `run` counts neither as silence of the other nodes nor as a sign of a slow leader.
    """

    def __init__(self, shared: Shared) -> None:
        self._raft = shared.raft
        self._clock = shared.clock
        self._send = shared.send
        self._standby = Standby(shared.raft.config.heartbeat_interval) if shared.may_fork else None
        self.has_run = False  # in this turn
        self.is_watching_result = False
        self._next_response_at = 0.0
        self._max_timeouts = MAX_ELECTION_TIMEOUTS
        shared.machine.commands.on_result = self.watch_result
        shared.machine.commands.on_upgrade = self._watch_upgrade

    def run[Value](self, work: Callable[..., Value], *args: Any) -> Value:
        self.has_run = True
        return self.watch(work, *args)

    def run_between_turns[Value](self, work: Callable[..., Value], *args: Any) -> Value:
        """Like `run`, but as a turn of its own, which must end before the next one checks the timeouts."""
        began = self._clock()
        try:
            return self.run(work, *args)
        finally:
            self.end_turn(began)

    def watch[Value](self, work: Callable[..., Value], *args: Any) -> Value:
        """Like `run`, for work that is usually short: invariant 3 applies only if it turns out to be long."""
        return work(*args) if self._standby is None else self._standby.run(self._send_until_done, work, *args)

    def watch_result(self, is_large: bool) -> None:
        """Like `watch`, or `run` if the result is known to be large, from now until `end_result`."""
        self.has_run |= is_large
        if self._standby is not None:
            self.is_watching_result = True
            self._standby.begin(self._send_until_done)

    def _watch_upgrade(self) -> None:
        self._max_timeouts = MAX_UPGRADE_ELECTION_TIMEOUTS  # until the turn ends
        self.watch_result(True)

    def end_result(self) -> None:
        assert self._standby is not None
        self.is_watching_result = False
        self._standby.end()

    def send_if_due(self) -> None:
        """Send the messages from the node thread, between steps of work that forks and so can have no standby."""
        if self._standby is not None:
            self._standby.end()
        self.has_run = True
        if (now := self._clock()) >= self._next_response_at:
            self._next_response_at = now + self._raft.config.heartbeat_interval
            self._send(self._messages())

    def on_leader_sending(self) -> None:
        """Count part of a message as a heartbeat, and respond, so that neither side takes a slow link for silence."""
        if (now := self._clock()) >= self._next_response_at:
            self._next_response_at = now + self._raft.config.heartbeat_interval
            self._raft.report_leader_sending(now)
            self._send(self._messages())

    def _send_until_done(self, call: UserCall) -> None:
        config, self.has_run = self._raft.config, True
        began = self._clock()
        while not call.has_ended() and self._clock() < began + self._max_timeouts * config.election_timeout:
            self._send(self._messages())
            call.join(config.heartbeat_interval)
        call.join()

    def _messages(self) -> list[AnyMessage]:
        raft = self._raft
        if (leading := raft.leading) is not None:
            followers = leading.progress.values()
            return [Heartbeat(raft.term, raft.id, each.node, leading.take_commit_for(each)) for each in followers]
        # ``syncing`` keeps the leader from resending the entries that this node has yet to read.
        response = HeartbeatResponse(raft.term, raft.id, raft.leader, rules=raft.rules, syncing=True)
        return [] if raft.leader == NO_NODE else [response]

    def end_turn(self, turn_start: float) -> None:
        seconds, self.has_run = self._clock() - turn_start, False
        self._max_timeouts = MAX_ELECTION_TIMEOUTS
        if seconds > self._raft.config.heartbeat_interval:
            self._raft.report_busy(seconds, self._clock())
