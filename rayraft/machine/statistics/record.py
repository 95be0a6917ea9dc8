"""The statistics of one method, as nodes keep them and as clients add them up."""

from dataclasses import dataclass

COSTLY_COMMAND_SECONDS = 0.001  # per call, on average


@dataclass(slots=True)
class MethodStats:
    """The calls of one method that the running nodes have served since their processes started."""

    calls: int = 0  # a command counts once, although every replica runs it
    errors: int = 0  # the calls that raised an exception
    total_seconds: float = 0.0  # the time on the node, without the network, the log and queues
    longest_seconds: float = 0.0  # the time of the slowest call
    argument_bytes: int = 0  # the total size of the encoded calls
    result_bytes: int = 0  # the total size of the encoded results
    samples_without_change: int = 0
    samples_with_change: int = 0

    @property
    def is_query_candidate(self) -> bool:
        """Whether this command takes 1 ms or more on average, and none of its sampled calls has changed the object."""
        is_costly = self.total_seconds >= COSTLY_COMMAND_SECONDS * self.calls
        return is_costly and self.samples_without_change > 0 and not self.samples_with_change

    def add(self, other: MethodStats) -> None:
        self.calls += other.calls
        self.errors += other.errors
        self.total_seconds += other.total_seconds
        if other.longest_seconds > self.longest_seconds:
            self.longest_seconds = other.longest_seconds
        self.argument_bytes += other.argument_bytes
        self.result_bytes += other.result_bytes
        self.samples_without_change += other.samples_without_change
        self.samples_with_change += other.samples_with_change
