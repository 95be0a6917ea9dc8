"""The actions that a plan yields, for an operator's client, a supervisor or the simulator to execute."""

from collections.abc import Callable, Generator
from typing import Any, NamedTuple, TypeVar

from rayraft.errors import RayraftError

Value = TypeVar("Value")


class ShardCommand(NamedTuple):
    """A command, or a linearizable query, for one shard. Its result is sent back into the plan."""

    group: int
    method: str
    args: tuple[Any, ...]
    is_query: bool = False


class Concurrently(NamedTuple):
    """Commands for different shards, to send without waiting for each other. Their results are sent back as a list."""

    commands: list[ShardCommand]


class StartShards(NamedTuple):
    """Start new shards configured like the existing ones, unless they are already running."""

    groups: range


class Pause(NamedTuple):
    seconds: float


type Operation = ShardCommand | Concurrently | StartShards | Pause
type Steps[Value] = Generator[Operation, Any, Value]
type Plan[Value] = Generator[Any, Any, Value]  # may also yield operations that other modules define


def run_plan[Value](plan: Plan[Value], execute: Callable[[Any], Any]) -> Value:
    """Execute a plan's operations and return its result. An operation's RayraftError is raised inside the plan."""
    try:
        operation = next(plan)
        while True:
            try:
                result = execute(operation)
            except RayraftError as error:
                operation = plan.throw(error)
            else:
                operation = plan.send(result)
    except StopIteration as end:
        value: Value = end.value
        return value


class CommandTimer:
    """Separates the shards' work on one move from the latency of the network, the log and other callers' commands.

    Smaller moves do not reduce that latency, so counting it would shrink them to the minimum on a slow network or under
    load. Both shards get a command that handles no rows in every move, so the fastest one shows their current latency.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._durations: list[tuple[int, float]] = []  # each with its shard
        self.latency: dict[int, float] = {}  # the duration of the fastest command, by shard

    @property
    def work_seconds(self) -> float:
        return sum(max(0.0, took - self.latency[shard]) for shard, took in self._durations)

    def run(self, command: ShardCommand) -> Steps[Any]:
        begun = self._clock()
        result = yield command
        took = self._clock() - begun
        self._durations.append((command.group, took))
        if not command.is_query:  # a query does not wait for the log
            self.latency[command.group] = min(took, self.latency.get(command.group, took))
        return result
