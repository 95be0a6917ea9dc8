"""Client operations, with their results and the time intervals in which they took effect.

1. ``invoked`` is no later than when the request was sent, and ``returned`` is no earlier than when the reply arrived.
   The operation took effect atomically in between.
2. ``returned`` is None if no reply arrived. The operation may take effect at any time after ``invoked``, or never.
3. Operations that definitely did not happen are not in a history.
4. Only the order of timestamps matters, so seconds, line numbers and event counts all work. Equal timestamps imply no
   order.
"""

import enum
from collections import defaultdict
from collections.abc import Callable, Iterable
from itertools import count
from typing import Any, Final

import msgspec


class Kind(enum.Enum):
    """The operation type. The models define the exact semantics."""

    READ = "read"  # output: the value
    WRITE = "write"  # input: the new value
    CAS = "cas"  # input: (expected, new); output: whether the swap happened
    APPEND = "append"  # input: the item to append to a string or list
    INCREMENT = "increment"  # input: the amount; output: the new number


type Client = int | str
MAX_VALUE_CHARS: Final = 60  # maximum characters displayed for a value


class Operation(msgspec.Struct, frozen=True, omit_defaults=True):
    """One operation on one key. Values are hashable."""

    client: Client
    kind: Kind
    key: str
    input: Any = None
    output: Any = None
    invoked: int | float = 0  # integers stay exact, because a float would round nanosecond timestamps
    returned: int | float | None = None

    @property
    def is_open(self) -> bool:
        """Whether its outcome is unknown."""
        return self.returned is None

    @property
    def is_read_only(self) -> bool:
        """Whether its output shows that it left the state unchanged, wherever it is linearized."""
        return self.kind is Kind.READ or (self.kind is Kind.CAS and self.output is False and not self.is_open)

    def check(self) -> None:
        """Raise ValueError if the timestamps or the input are invalid."""
        if self.returned is not None and not self.invoked <= self.returned:
            raise ValueError(f"the operation returned at {self.returned}, before it was invoked at {self.invoked}")
        if self.kind is Kind.CAS and not (isinstance(self.input, tuple) and len(self.input) == 2):
            raise ValueError(f"the input of a cas must be the expected and the new value, not {self.input!r}")
        if self.kind is Kind.INCREMENT and not isinstance(self.input, int):
            raise ValueError(f"the input of an increment must be an integer, not {self.input!r}")

    def __str__(self) -> str:
        match self.kind:
            case Kind.READ:
                request = "read"
            case Kind.CAS:
                request = f"cas {format_value(self.input[0])} -> {format_value(self.input[1])}"
            case _:
                request = f"{self.kind.value} {format_value(self.input)}"
        if self.returned is None:
            return f"client {self.client}: {request} => no reply  [{_format_time(self.invoked)} ..]"
        result = "" if self.output is None and self.kind is not Kind.READ else f" => {format_value(self.output)}"
        return (
            f"client {self.client}: {request}{result}  [{_format_time(self.invoked)} .. {_format_time(self.returned)}]"
        )


def _format_time(time: float) -> str:
    return str(time) if isinstance(time, int) else f"{time:.10g}"


def format_value(value: Any) -> str:
    """Format a value for display. A long value keeps both ends, since strings and lists grow at the end."""
    text = repr(value)
    half = MAX_VALUE_CHARS // 2
    return text if len(text) <= MAX_VALUE_CHARS else f"{text[:half]} ... {text[-half:]}"


class History:
    """The operations of all clients, in any order."""

    def __init__(self, operations: Iterable[Operation] = ()) -> None:
        self.operations = list(operations)

    def __len__(self) -> int:
        return len(self.operations)

    def by_key(self) -> dict[str, list[Operation]]:
        """Split the history by key. It is linearizable if and only if every part is (Herlihy and Wing)."""
        histories: dict[str, list[Operation]] = defaultdict(list)
        for operation in self.operations:
            histories[operation.key].append(operation)
        return histories


class Recording:
    """Records operations as they begin and end. An operation that has not ended has an unknown outcome.

    Safe to share between threads: each method performs one atomic operation per container.
    """

    def __init__(self, clock: Callable[[], float] | None = None) -> None:
        """``clock`` must be monotonic. The default counts events, which requires a single thread."""
        self._clock = clock or count(1).__next__
        self._operation_ids = count()
        self._pending_operations: dict[int, Operation] = {}
        self._completed_operations: list[Operation] = []

    def begin(self, client: Client, kind: Kind, key: str, input: Any = None) -> int:
        """Record a request before it is sent. Return a ticket that identifies it for `end` and `drop`."""
        ticket = next(self._operation_ids)
        self._pending_operations[ticket] = Operation(client, kind, key, input, None, self._clock())
        return ticket

    def end(self, ticket: int, output: Any = None) -> None:
        """Record a reply after it arrives."""
        self._completed_operations.append(
            msgspec.structs.replace(self._pending_operations.pop(ticket), output=output, returned=self._clock())
        )

    def drop(self, ticket: int) -> None:
        """Discard an operation that definitely did not happen."""
        del self._pending_operations[ticket]

    def history(self) -> History:
        return History([*self._completed_operations, *self._pending_operations.values()])
