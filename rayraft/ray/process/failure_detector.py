"""Detect the exit of client processes that the object is waiting on (`rayraft.on_process_exit`).

Each such process keeps a dedicated connection to every node. A closed connection means that the process exited, or that
a proxy or firewall dropped the connection. Only the process's machine can tell which, so it is queried at once.
"""

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from math import inf

from rayraft.client.process.identity import process_state
from rayraft.links.hub import Connection
from rayraft.machine.api.services import Services
from rayraft.replica import Replica
from rayraft.sharding.layout import known_shard_count
from rayraft.util.backoff import Backoff
from rayraft.util.process_state import ProcessState

# Seconds between probes of a disconnected process, which may still be exiting at the first probe.
INITIAL_BACKOFF, MAX_BACKOFF = 0.001, 1.0
# Seconds between queries to another machine: after a connection closes, and while a process stays silent.
QUERY_DELAYS, QUERY_INTERVAL_SECONDS = (0.0, 0.05, 0.5, 2.0), 10.0
ALIVE_REPORT_TTL_SECONDS = 3 * QUERY_INTERVAL_SECONDS  # how long a machine's report that a process is alive stays valid
RECENT_KEEPALIVE_INTERVALS = 4  # a process that stops polling is suspected within this many keepalive intervals
PROBE_PAUSE_MULTIPLIER = 50  # the pause after a probe is at least this multiple of the probe's duration


@dataclass(slots=True)
class DisconnectedProcess:
    """A disconnected process that may have exited."""

    since: float  # when it became a suspect, on the clock of `Liveness.now`
    backoff: Backoff = field(default_factory=lambda: Backoff(INITIAL_BACKOFF, MAX_BACKOFF))
    query_count: int = 0  # queries sent to other machines since it disconnected
    queried_at: float = float("-inf")
    confirmed_alive_at: float = float("-inf")  # when its machine last reported it alive


class FailureDetector:
    """Tracks the client processes connected to this node. Used only on the node thread.

    1. A process has exited if its own machine, local or remote, reports so.
    2. If no machine can report on a process, it is declared dead after a long enough silence (`Liveness`).
    3. If it has not contacted this leader, that silence counts from when the object began to wait for its exit.
    4. If keys have moved, such a process may not know this shard. It is declared dead only once the leaders of all
       shards report the same silence.
    """

    def __init__(
        self,
        replica: Replica,
        services: Services,
        query: Callable[[Collection[str]], None],
        query_shards: Callable[[Collection[str]], None],
    ) -> None:
        """``query`` contacts the processes' machines on another thread and passes the replies to `on_replies`.

        ``query_shards`` does the same with the object's shards and `on_shards_reply`.
        """
        self._services, self._query_shards = services, query_shards
        self._next_shards_query = 0.0
        self._replica, self._query_machines = replica, query
        self._process_name_by_link: dict[Connection, str] = {}
        self.suspects: dict[str, DisconnectedProcess] = {}  # empty unless this node is the leader
        self.next_probe = 0.0  # when the leader should next call `probe_disconnected_processes`

    def connected(self, link: Connection, name: str) -> None:
        self._process_name_by_link[link] = name
        self._replica.record_keepalive(name)

    def disconnected(self, link: Connection) -> None:
        if name := self._process_name_by_link.pop(link, ""):
            self._replica.record_keepalive(name)
            self.suspects.pop(name, None)
            self.next_probe = 0.0

    def probe_disconnected_processes(self, now: float) -> None:
        """Check whether disconnected processes have exited. Only the leader needs to."""
        begun = time.monotonic()
        liveness = self._replica.timing.liveness
        liveness.tick(self._replica.raft.term, now)
        if self._has_moved_keys:  # no keepalive revives a process that does not know this shard
            liveness.forget_timeouts(self._services.timers.awaited_processes)
        names = self._disconnected(self._replica.awaited_processes)
        self.suspects = {name: self.suspects.get(name) or DisconnectedProcess(liveness.now) for name in names}
        states = {name: process_state(name) for name in names}
        self._replica.processes_ended([name for name in names if states[name] is ProcessState.EXITED])
        self._probe_other_machines([name for name in names if states[name] is ProcessState.UNKNOWN], now)
        delay = min((suspect.backoff.next_delay() for suspect in self.suspects.values()), default=MAX_BACKOFF)
        self.next_probe = now + max(delay, PROBE_PAUSE_MULTIPLIER * (time.monotonic() - begun))

    @property
    def _has_moved_keys(self) -> bool:
        shard = self._services.shard
        return shard.owned_slots is not None or shard.move is not None

    def _disconnected(self, names: Collection[str]) -> list[str]:
        connected = set(self._process_name_by_link.values())
        return [
            name for name in names if name not in connected or self._replica.timing.liveness.is_keepalive_overdue(name)
        ]

    def _probe_other_machines(self, names: Collection[str], now: float) -> None:
        liveness = self._replica.timing.liveness
        asked = []
        for name in names:
            suspect = self.suspects[name]
            if suspect.query_count < len(QUERY_DELAYS):
                is_due = now >= suspect.queried_at + QUERY_DELAYS[suspect.query_count]
            else:
                is_due = (
                    now >= suspect.queried_at + QUERY_INTERVAL_SECONDS
                    and liveness.seconds_since_keepalive(name) > 1.5 * liveness.keepalive_interval
                )
            if is_due:
                suspect.query_count, suspect.queried_at = suspect.query_count + 1, now
                asked.append(name)
        if asked:
            self._query_machines(asked)
        self._expire(self._unconfirmed(names, now), now)

    def _unconfirmed(self, names: Collection[str], now: float) -> list[str]:
        """Return the suspects among ``names`` that no machine has recently reported alive."""
        return [
            name
            for name in names
            if name in self.suspects and now > self.suspects[name].confirmed_alive_at + ALIVE_REPORT_TTL_SECONDS
        ]

    def _expire(self, names: Collection[str], now: float) -> None:
        liveness, unheard = self._replica.timing.liveness, []
        for name in names:
            since = self.suspects[name].since
            if liveness.has_keepalive_since(name, since - RECENT_KEEPALIVE_INTERVALS * liveness.keepalive_interval):
                liveness.declare_dead([name])
            elif liveness.now >= since + liveness.keepalive_timeout:
                unheard.append(name)
        if not self._has_moved_keys:
            liveness.declare_dead(unheard)
        elif unheard and now >= self._next_shards_query:
            self._next_shards_query = inf
            self._query_shards(unheard)

    def on_shards_reply(self, timed_out: Collection[str], now: float) -> None:
        """Declare dead the processes that no shard hears from. Pass none if the query failed."""
        self._next_shards_query = now + self._replica.timing.liveness.keepalive_interval
        self._replica.timing.liveness.declare_dead(self._unconfirmed(timed_out, now))

    def report_timeouts(self, names: Collection[str], now: float) -> tuple[list[str], int] | None:
        """Return the fields of a `ray.process.shard_liveness.TimeoutReport`, or None unless this node is the leader."""
        raft, liveness = self._replica.raft, self._replica.timing.liveness
        if not raft.is_leader:
            return None
        liveness.tick(raft.term, now)
        timeout = liveness.keepalive_timeout
        timed_out = [name for name in self._disconnected(names) if liveness.seconds_since_keepalive(name) >= timeout]
        return timed_out, known_shard_count(self._services.shard)

    def on_replies(self, answers: Mapping[str, bool], now: float) -> None:
        """Record the replies from other machines, which map each process to whether it has exited."""
        self._replica.processes_ended([name for name, ended in answers.items() if ended])
        for name, ended in answers.items():
            if not ended and (missed := self.suspects.get(name)) is not None:
                missed.confirmed_alive_at = now
