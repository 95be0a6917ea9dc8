"""Check that log time, the timestamps that leaders write into the log, never outruns the fastest node clock."""

import math
from typing import TYPE_CHECKING, NamedTuple

from rayraft.machine.wire.requests import decode_batch
from rayraft.raft.types import Entry, EntryKind, Heartbeat, NodeId

if TYPE_CHECKING:
    from rayraft.lab.simulation.node import Node
    from rayraft.lab.simulation.world import World

NO_PREVIOUS_COMMAND = math.inf, 0  # no command yet


class LastHeartbeat(NamedTuple):
    """The leader's timestamp in the last heartbeat that a node received."""

    term: int
    time: int
    received_at: float  # when it was received, by the node's clock
    seconds_ahead_of_clocks: float  # how far the log time was ahead of `LogTimeChecker._fastest_clock_elapsed`


class LogTimeChecker:
    """Checks that the timestamps in log entries and heartbeats never advance faster than the fastest node clock.

    ``committed`` holds the term of each committed entry.
    """

    def __init__(self, world: World, committed: list[int]) -> None:
        self._world, self._committed_entry_terms = world, committed
        self._last_heartbeats: dict[NodeId, LastHeartbeat] = {}
        self._last_clock_readings: dict[NodeId, float] = {}  # the last reading of each node's clock
        self._fastest_clock_elapsed = 0.0  # seconds since the start, by whichever clock was fastest at each moment
        # For each entry: how far log time was ahead of `_fastest_clock_elapsed` at the last command, and that command's
        # term.
        self._seconds_ahead_by_entry: dict[tuple[int, int], tuple[float, int]] = {}

    def update_elapsed_time(self) -> None:
        """Update the elapsed time from the nodes' clocks. Must also be called before a clock changes its rate."""
        clocks = {node.id: node.clock_now() for node in self._world.nodes.values()}
        self._fastest_clock_elapsed += max(
            (clocks[node] - known for node, known in self._last_clock_readings.items()), default=0.0
        )
        self._last_clock_readings = clocks

    def on_heartbeat(self, node: Node, heartbeat: Heartbeat) -> None:
        """Check and record the timestamp in a heartbeat, if the node has entries from that leader's term."""
        raft = node.raft
        if raft is None or not heartbeat.time or not heartbeat.term == raft.term == raft.log.last_term():
            return
        self.update_elapsed_time()
        ahead = heartbeat.time / 1000 - self._fastest_clock_elapsed
        known, last_term = self._seconds_ahead_by_entry.get(
            (heartbeat.commit, raft.log.term(heartbeat.commit) or 0), NO_PREVIOUS_COMMAND
        )
        if last_term == heartbeat.term:
            self._check_not_ahead_of_clocks(ahead, known, f"at {heartbeat}")
        self._last_heartbeats[node.id] = LastHeartbeat(
            heartbeat.term, heartbeat.time, node.clock_now() + node.iteration_elapsed_seconds(), ahead
        )

    def discard_last_heartbeat(self, node: NodeId) -> None:
        self._last_heartbeats.pop(node, None)

    def before_write(self, node: Node, entry: Entry, before: int) -> None:
        """Check that the timestamp of a newly written log entry has not advanced faster than the fastest clock."""
        known, last_term = self._seconds_ahead_by_entry.get((entry.index - 1, before), NO_PREVIOUS_COMMAND)
        if entry.kind is EntryKind.COMMAND:
            raft = node.raft
            if raft is not None and raft.is_leader and entry.term == raft.term:
                self.update_elapsed_time()
                time = decode_batch(entry.data).time
                ahead = time / 1000 - self._fastest_clock_elapsed
                if last_term < entry.term:
                    known = self._check_first_entry_of_term(node, entry, time, known, last_term)
                self._check_not_ahead_of_clocks(
                    ahead - node.iteration_elapsed_seconds(), known, f"at entry {entry.index} of term {entry.term}"
                )
                known = min(known, ahead) if last_term == entry.term else ahead
            else:  # the leader sent the entry and crashed before writing it locally
                known = math.inf
            last_term = entry.term
        self._seconds_ahead_by_entry[entry.index, entry.term] = known, last_term

    def _check_not_ahead_of_clocks(self, ahead: float, known: float, when: str) -> None:
        if (more := ahead - known) > 0.002:
            raise self._world.fail("log time", f"{when}, log time is {more:.3f} s ahead of the fastest clock")

    def _check_first_entry_of_term(self, node: Node, entry: Entry, time: int, known: float, last_term: int) -> float:
        """Check that a new leader's first timestamp does not lag behind the last heartbeat that the node received.

        Return how many seconds the timestamp may be ahead of the clocks. ``last_term`` is the term of the previous
        command.
        """
        heard, raft = self._last_heartbeats.get(node.id), node.raft
        assert raft is not None
        if heard is None or last_term > heard.term:
            return known
        if raft.log.last_index_of_term(heard.term, entry.index - 1) is None:  # that term's entries were truncated
            return max(known, heard.seconds_ahead_of_clocks) if heard.term in self._committed_entry_terms else known
        behind = heard.time + (node.clock_now() - heard.received_at) * 1000 - time
        if behind > 2:
            raise self._world.fail("log time", f"leader {node.id} started {behind:.0f} ms behind the last heartbeat")
        return max(known, heard.seconds_ahead_of_clocks)
