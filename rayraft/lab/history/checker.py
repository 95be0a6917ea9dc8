"""Check a history for linearizability, key by key, using Wing and Gong's search with Lowe's cache.

A *configuration* is a set of linearized operations and the resulting state. The search extends a configuration with
each operation that can come next: one that was invoked before any remaining operation returned. Two orders of the same
operations that reach the same state have the same future, so a cache of visited configurations avoids repeated work.
These rules keep configurations few and small:

1. Operations are sorted by invocation. A configuration stores the length of the fully linearized prefix and a bitset
   for the rest, so its size depends on concurrency rather than on the length of the history.
2. A read-only operation is linearized as early as possible. It cannot block another operation, so no alternative is
   tried.
3. An operation with an unknown outcome may never have happened. It is tried only where it changes the state, and among
   identical ones only the first is tried. A configuration is skipped if it was already visited using fewer of them.
4. When no alternative is left to backtrack to, the configurations visited so far are released.
5. A search that exceeds `Limits` is reported as undecided.

If all writes to a key have distinct values, `check_zones` reaches the verdict directly, and the search
runs only to explain a violation.
"""

import enum
import sys
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, islice, pairwise
from operator import attrgetter, itemgetter
from typing import Any, Final, NamedTuple

from rayraft.lab.history.models import Model, State
from rayraft.lab.history.operations import History, Kind, Operation, format_value

MAX_SHOWN_LINEARIZED_OPERATIONS: Final = 8  # trailing operations of the longest prefix that an explanation shows
MAX_SHOWN_VIOLATIONS: Final = 3
MAX_SHOWN_UNDECIDED_KEYS: Final = 10
MAX_SHOWN_EXPECTED_OUTPUTS: Final = 6  # maximum number of expected outputs in an explanation
RELEASE_STATES_ABOVE_BYTES: Final = 16 << 20
MAX_SCANNED_CONFIGURATIONS: Final = 100_000  # maximum number of configurations scanned for those outputs


class Verdict(enum.Enum):
    LINEARIZABLE = "yes"
    VIOLATED = "no"
    UNDECIDED = "undecided"


@dataclass(frozen=True, slots=True)
class Limits:
    """The maximum work and memory that the linearizability search may spend on one key."""

    max_transitions: int = 1_000_000  # operations tried on a state
    max_configurations: int = 500_000  # kept in memory
    max_state_bytes: int = 1 << 30  # of those configurations together; appends make each state larger than the last
    deadline: float | None = None  # on the monotonic clock, for all keys together


@dataclass(frozen=True, slots=True)
class Violation:
    """The longest linearization found for a key, and why it cannot be extended."""

    key: str
    linearized_prefix: tuple[Operation, ...]
    state: State
    # Candidates for the next position; the first must precede all later invocations.
    blocked_operations: tuple[Operation, ...]
    expected_outputs: tuple[Any, ...]  # outputs that the first candidate could have returned, in any order tried
    unlinearized_count: int  # completed operations that are not in the prefix

    def __str__(self) -> str:
        first, *others = self.blocked_operations
        last = self.linearized_prefix[-MAX_SHOWN_LINEARIZED_OPERATIONS:]
        lines = [
            f"key {self.key!r}: {first}",
            f"  cannot be linearized; expected {' or '.join(map(format_value, self.expected_outputs))}",
            f"  longest linearization: {len(self.linearized_prefix)} operations ({self.unlinearized_count} remaining)",
            *(["    ..."] if len(last) < len(self.linearized_prefix) else []),
            *(f"    {operation}" for operation in last),
            f"  after which the value is {format_value(self.state)}",
        ]
        if others:
            lines += ["  and none of these can come next either", *(f"    {operation}" for operation in others)]
        return "\n".join(lines)


@dataclass(slots=True)
class Report:
    """The result of the linearizability check, combined over all keys."""

    operations: int = 0
    keys: int = 0
    transitions_tried: int = 0
    violations: list[Violation] = field(default_factory=list)
    undecided_keys: list[str] = field(default_factory=list)  # keys

    @property
    def verdict(self) -> Verdict:
        if self.violations:
            return Verdict.VIOLATED
        return Verdict.UNDECIDED if self.undecided_keys else Verdict.LINEARIZABLE

    def __str__(self) -> str:
        return f"{self.verdict.value} ({self.operations:,} operations, {self.keys:,} keys)"

    def explain(self) -> str:
        """Describe the violations and undecided keys. Return an empty string if there are none."""
        lines = [str(violation) for violation in self.violations[:MAX_SHOWN_VIOLATIONS]]
        if len(self.violations) > len(lines):
            lines.append(f"and {len(self.violations) - len(lines)} more keys that are not linearizable")
        shown = self.undecided_keys[:MAX_SHOWN_UNDECIDED_KEYS]
        lines += (f"key {key!r}: undecided because the search reached its limits" for key in shown)
        if len(self.undecided_keys) > len(shown):
            lines.append(f"and {len(self.undecided_keys) - len(shown)} more undecided keys")
        return "\n".join(lines)


def check(history: History, model: Model, limits: Limits | None = None) -> Report:
    """Check that each key's operations are linearizable with respect to the model. Raises BadHistory."""
    report, limits = Report(operations=len(history)), limits or Limits()
    for key, operations in history.by_key().items():
        report.keys += 1
        linearizable = check_zones(operations, model.initial)
        if linearizable:
            continue
        search = _Search(operations, model, limits)
        verdict = search.run()
        report.transitions_tried += search.transitions_tried
        # If ``linearizable`` is False, the search ran only to produce an explanation.
        if linearizable is False or verdict is Verdict.VIOLATED:
            report.violations.append(search.explain(key))
        elif verdict is Verdict.UNDECIDED:
            report.undecided_keys.append(key)
    return report


class _Configuration(NamedTuple):
    prefix_length: int  # length of the fully linearized prefix
    linearized_bitset: int  # bitset of the linearized operations after that prefix
    linearized_indeterminate_bitset: int  # bitset of the linearized operations with unknown outcome
    state: State
    parent: _Configuration | None  # kept for the explanation
    last_operation: Operation | None

    @property
    def depth(self) -> int:
        return self.prefix_length + self.linearized_bitset.bit_count()


class _Search:
    """The linearizability search for one key."""

    def __init__(self, operations: list[Operation], model: Model, limits: Limits) -> None:
        self._apply = model.apply
        self._limits = limits
        self._completed_operations = sorted((one for one in operations if not one.is_open), key=attrgetter("invoked"))
        self._indeterminate_operations = _group_identical_operations(
            one for one in operations if one.is_open and not one.is_read_only
        )
        self._visited_configurations: dict[tuple[int, int, State], list[int]] = {}
        self._cache_size = self._state_bytes = 0
        self._released_prefix: list[Operation] = []  # linearized before the oldest configuration that is kept
        self._deepest_configuration = _Configuration(0, 0, 0, model.initial, None, None)
        self.transitions_tried = 0

    def run(self) -> Verdict:
        goal, limits = len(self._completed_operations), self._limits
        stack = [self._deepest_configuration]
        while stack:
            here = stack.pop()
            if here.prefix_length == goal:
                return Verdict.LINEARIZABLE
            is_deepest = here.depth > self._deepest_configuration.depth
            if is_deepest and not stack and self._state_bytes > RELEASE_STATES_ABOVE_BYTES:
                here = self._release_ancestors(here)
            if not self._is_new(here):
                continue
            if here.parent is not None and here.state is not here.parent.state:
                self._state_bytes += sys.getsizeof(here.state)
            if self._state_bytes > limits.max_state_bytes or (limits.deadline and time.monotonic() > limits.deadline):
                return Verdict.UNDECIDED
            if self.transitions_tried >= limits.max_transitions or self._cache_size >= limits.max_configurations:
                return Verdict.UNDECIDED
            if is_deepest:
                self._deepest_configuration = here
            stack.extend(self._successors(here))
        return Verdict.VIOLATED

    def _release_ancestors(self, here: _Configuration) -> _Configuration:
        """Forget every other configuration, and return ``here`` without its parent."""
        self._released_prefix += _linearized_operations(here.parent)
        self._visited_configurations.clear()
        self._cache_size = self._state_bytes = 0
        return here._replace(parent=None)

    def _is_new(self, here: _Configuration) -> bool:
        """Record a search state as visited. Return False if an equivalent or more general state was already visited."""
        key = here.prefix_length, here.linearized_bitset, here.state
        seen = self._visited_configurations.get(key)
        if seen is None:
            self._visited_configurations[key] = [here.linearized_indeterminate_bitset]
        elif any(used & here.linearized_indeterminate_bitset == used for used in seen):
            return False
        else:
            seen.append(here.linearized_indeterminate_bitset)
        self._cache_size += 1
        return True

    def _successors(self, here: _Configuration) -> list[_Configuration]:
        """Return the search states reachable by linearizing one more operation, with the most promising last.

        The operation that returns first must precede all later invocations, so successors that let it be linearized are
        tried first. The others follow in order of return, and operations with an unknown outcome come last.
        """
        successors: list[tuple[float, _Configuration]] = []
        urgent: Operation | None = None
        bound = float("inf")
        for position, operation in self._candidates(here):
            assert operation.returned is not None
            if operation.returned < bound:
                bound, urgent = operation.returned, operation
            self.transitions_tried += 1
            state, output = self._apply(here.state, operation)
            if output == operation.output:
                successor = _extend_configuration(here, position, state, operation)
                if operation.is_read_only:
                    return [successor]
                successors.append((operation.returned, successor))
        successors.sort(key=itemgetter(0))
        further = [configuration for _, configuration in successors]
        further.extend(self._unknown_successors(here, bound))
        if urgent is not None and not any(one.last_operation is urgent for one in further):
            further.sort(key=lambda one: self._apply(one.state, urgent)[1] != urgent.output)
        further.reverse()
        return further

    def _candidates(self, here: _Configuration) -> Iterator[tuple[int, Operation]]:
        """Yield the operations that can come next, each with its offset from ``prefix_length``.

        These are the remaining operations that were invoked before any other remaining operation returned.
        """
        closed, low, done = self._completed_operations, here.prefix_length, here.linearized_bitset
        bound = float("inf")
        for index in range(low, len(closed)):
            operation = closed[index]
            if operation.invoked > bound:
                return
            if not done >> (index - low) & 1:
                assert operation.returned is not None
                bound = min(bound, operation.returned)
                yield index - low, operation

    def _unknown_successors(self, here: _Configuration, bound: float) -> Iterator[_Configuration]:
        for first, equal in self._indeterminate_operations:
            used = (here.linearized_indeterminate_bitset >> first & (1 << len(equal)) - 1).bit_count()
            if used == len(equal) or equal[used].invoked > bound:
                continue
            self.transitions_tried += 1
            state, _ = self._apply(here.state, equal[used])
            if state != here.state:
                bit = 1 << (first + used)
                yield _Configuration(
                    here.prefix_length,
                    here.linearized_bitset,
                    here.linearized_indeterminate_bitset | bit,
                    state,
                    here,
                    equal[used],
                )

    def explain(self, key: str) -> Violation:
        """Explain why the longest linearization found cannot be extended by another operation."""
        end = self._deepest_configuration
        stuck = sorted((operation for _, operation in self._candidates(end)), key=lambda one: one.returned or 0.0)
        prefix = (*self._released_prefix, *_linearized_operations(end))
        possible = self._possible_outputs(stuck[0], end)
        return Violation(key, prefix, end.state, tuple(stuck), possible, len(self._completed_operations) - end.depth)

    def _possible_outputs(self, operation: Operation, end: _Configuration) -> tuple[Any, ...]:
        """Return the valid outputs of ``operation`` in the search state ``end`` or in other visited states."""
        outputs = [self._apply(end.state, operation)[1]]
        for low, done, state in islice(self._visited_configurations, MAX_SCANNED_CONFIGURATIONS):
            if len(outputs) == MAX_SHOWN_EXPECTED_OUTPUTS:
                break
            here = _Configuration(low, done, 0, state, None, None)
            if any(candidate is operation for _, candidate in self._candidates(here)):
                output = self._apply(state, operation)[1]
                if output not in outputs:
                    outputs.append(output)
        return tuple(outputs)


def _linearized_operations(here: _Configuration | None) -> list[Operation]:
    """Return the operations that lead to ``here`` from its oldest ancestor, in order."""
    operations = []
    while here is not None and here.last_operation is not None:
        operations.append(here.last_operation)
        here = here.parent
    return operations[::-1]


def _extend_configuration(here: _Configuration, position: int, state: State, operation: Operation) -> _Configuration:
    done = here.linearized_bitset | 1 << position
    leading = (~done & (done + 1)).bit_length() - 1  # number of trailing one bits
    return _Configuration(
        here.prefix_length + leading, done >> leading, here.linearized_indeterminate_bitset, state, here, operation
    )


def _group_identical_operations(operations: Iterable[Operation]) -> list[tuple[int, list[Operation]]]:
    """Group operations with the same kind and input, in invocation order. Return each group with its bitset offset."""
    groups: dict[tuple[Any, Any], list[Operation]] = defaultdict(list)
    for operation in sorted(operations, key=attrgetter("invoked")):
        groups[operation.kind, operation.input].append(operation)
    positions = accumulate(map(len, groups.values()), initial=0)
    return list(zip(positions, groups.values(), strict=False))


@dataclass(slots=True)
class _Cluster:
    write_invoked_at: float  # when the write was invoked
    earliest_return: float  # the earliest return
    latest_invocation: float  # the latest invocation


def check_zones(operations: Sequence[Operation], initial: State) -> bool | None:
    """Return whether the operations are linearizable, or None if a value repeats or a cas or the like occurs.

    This is the algorithm of Gibbons and Korach (1997). Each read identifies the write that it saw. A *cluster* is a
    write and its reads, and its zone spans the earliest return and the latest invocation among them. If the return
    comes first, the register held the value throughout the zone: a *forward zone*. Otherwise the whole cluster may have
    happened at one instant within it: a *backward zone*. The history is linearizable if and only if:

    1. No read returned before its write was invoked, or saw a value that was never written.
    2. No two forward zones overlap.
    3. No backward zone lies inside a forward zone.
    """
    reads, clusters = list[Operation](), {initial: _Cluster(-float("inf"), -float("inf"), -float("inf"))}
    for one in operations:
        if one.kind is Kind.READ:
            if not one.is_open:
                reads.append(one)
        elif one.kind is not Kind.WRITE or one.output is not None or one.input in clusters:
            return None
        else:
            clusters[one.input] = _Cluster(one.invoked, _return_time(one), one.invoked)
    for one in reads:
        cluster = clusters.get(one.output)
        if cluster is None or _return_time(one) < cluster.write_invoked_at:
            return False
        cluster.earliest_return = min(cluster.earliest_return, _return_time(one))
        cluster.latest_invocation = max(cluster.latest_invocation, one.invoked)
    # An unacknowledged write that no read saw has an unbounded backward zone, which lies inside no other zone.
    return _zones_are_consistent(list(clusters.values()))


def _zones_are_consistent(clusters: list[_Cluster]) -> bool:
    forward = sorted(
        (each.earliest_return, each.latest_invocation)
        for each in clusters
        if each.earliest_return < each.latest_invocation
    )
    if any(end > begin for (_, end), (begin, _) in pairwise(forward)):
        return False
    begins = [begin for begin, _ in forward]
    for each in clusters:
        if each.earliest_return >= each.latest_invocation:
            # The last forward zone that starts earlier. All previous ones end before it starts.
            before = bisect_left(begins, each.latest_invocation) - 1
            if before >= 0 and each.earliest_return < forward[before][1]:
                return False
    return True


def _return_time(operation: Operation) -> float:
    return float("inf") if operation.returned is None else operation.returned
