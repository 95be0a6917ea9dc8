"""The leader's liveness tracking for client processes that have a `rayraft.on_process_exit` callback."""

from collections.abc import Container, Iterable

LEASE_FRACTION_OF_TIMEOUT = 0.9  # fraction of the timeout that a process may rely on; the rest allows for clock drift
MAX_COUNTED_STALL_FRACTION = 0.1  # fraction of the timeout; the part of a leader stall beyond this is not counted
KEEPALIVES_PER_TIMEOUT = 9  # keepalives per timeout
KEEPALIVE_RETENTION_TIMEOUTS = 3  # how long the last keepalive is remembered, in multiples of the timeout
MAX_DEAD_PROCESSES = 1_000  # dead processes to remember; the oldest are dropped first


class Liveness:
    """One leader's view of which client processes are alive.

    These rules ensure that no two live processes ever believe that they hold the same lock:

    1. A process has **exited** only if its machine confirms it. A closed connection proves nothing.
    2. A process is **declared dead** only if its status cannot be checked and the leader has had no keepalive from it
       for ``silence`` seconds, counted within this leadership and excluding the leader's own stalls.
    3. A long poll counts as a keepalive. Its response grants a lease, counted from the request, during which the
       process will not be declared dead (`lease_seconds`). The lease is `LEASE_FRACTION_OF_TIMEOUT` of the timeout,
       minus the time since the leader was last confirmed. A process whose lease expires treats its locks as lost,
       before any other process can acquire them.
    4. A process that was declared dead gets no lease until its exit callbacks have run. It then starts afresh.
    """

    def __init__(self, silence: float) -> None:
        self.keepalive_timeout = silence
        # Seconds between the keepalives of a polling process.
        self.keepalive_interval = silence / KEEPALIVES_PER_TIMEOUT
        # Processes that exited (True) or were declared dead in this term (False).
        self.dead_processes: dict[str, bool] = {}
        self.death_count = 0  # incremented whenever a process is added
        # For each process, the time of its last keepalive and whether it is polling. The most recent comes last.
        self._keepalives: dict[str, tuple[float, bool]] = {}
        self._term = 0
        self._leader_since = 0.0  # when this node became the leader
        self._last_tick = 0.0  # the time of the last `tick`
        self._total_stall_seconds = 0.0  # total time that this node has been stalled
        self._time_excluding_stalls = 0.0  # the current time excluding stalls, used to timestamp keepalives

    @property
    def now(self) -> float:
        """The time of the last `tick`, excluding stalls."""
        return self._time_excluding_stalls

    def tick(self, term: int, now: float) -> None:
        """Record that this node is running and leads in ``term``. Call this frequently."""
        if now - self._last_tick > MAX_COUNTED_STALL_FRACTION * self.keepalive_timeout:
            self._total_stall_seconds += now - self._last_tick - MAX_COUNTED_STALL_FRACTION * self.keepalive_timeout
        self._last_tick = now
        self._time_excluding_stalls = now - self._total_stall_seconds
        if term != self._term:
            self._term, self._leader_since = term, self._time_excluding_stalls
            self.dead_processes = {process: ended for process, ended in self.dead_processes.items() if ended}
            self._keepalives.clear()

    def record_exits(self, processes: Iterable[str]) -> None:
        """Record that the machines of ``processes`` have confirmed their exit."""
        for process in processes:
            self._add_dead_process(process, ended=True)

    def _add_dead_process(self, process: str, *, ended: bool) -> None:
        self.dead_processes[process] = ended
        self.death_count += 1
        if len(self.dead_processes) > MAX_DEAD_PROCESSES:
            del self.dead_processes[next(iter(self.dead_processes))]

    def record_keepalive(self, process: str, *, awaited: bool, polling: bool) -> None:
        """Record a keepalive. ``awaited`` means the process has exit callbacks, and ``polling`` that it long-polls."""
        if self.dead_processes.get(process) is False and not awaited:
            del self.dead_processes[process]
        self._keepalives.pop(process, None)
        self._keepalives[process] = self._time_excluding_stalls, polling
        while (
            self._keepalives[oldest := next(iter(self._keepalives))][0]
            < self._time_excluding_stalls - KEEPALIVE_RETENTION_TIMEOUTS * self.keepalive_timeout
        ):
            del self._keepalives[oldest]

    def lease_seconds(self, process: str, unconfirmed_for: float) -> float:
        """Return how long after its request a process can be sure that it has not been declared dead.

        ``unconfirmed_for`` is the time since this node was last known to be the only leader.
        """
        return (
            0.0
            if process in self.dead_processes
            else max(0.0, LEASE_FRACTION_OF_TIMEOUT * self.keepalive_timeout - unconfirmed_for)
        )

    def seconds_since_keepalive(self, process: str) -> float:
        """Return the time since this leader last received a keepalive from ``process``."""
        return self._time_excluding_stalls - max(self._leader_since, self._keepalives.get(process, (0.0, False))[0])

    def has_keepalive_since(self, process: str, time: float) -> bool:
        """Return whether ``process`` has contacted this leader since ``time``, on the clock of `now`."""
        return process in self._keepalives and self._keepalives[process][0] >= time

    def forget_timeouts(self, awaited: Container[str]) -> None:
        """Let processes that were declared dead start afresh, unless they still have exit callbacks."""
        self.dead_processes = {name: ended for name, ended in self.dead_processes.items() if ended or name in awaited}

    def is_keepalive_overdue(self, process: str) -> bool:
        """Return whether a client has missed its regular polls, which suggests that only a proxy is still connected."""
        return (
            self._keepalives.get(process, (0.0, False))[1]
            and self.seconds_since_keepalive(process) > 2 * self.keepalive_interval
        )

    def declare_dead(self, processes: Iterable[str]) -> None:
        """Declare dead those ``processes`` that have timed out. Pass only processes whose status is unknown."""
        for process in processes:
            if process not in self.dead_processes and self.seconds_since_keepalive(process) >= self.keepalive_timeout:
                self._add_dead_process(process, ended=False)
