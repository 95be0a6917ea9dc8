"""Convert the events of a Jepsen log or EDN history into operations. See ``docs/contributing/testing.md``."""

import re
from collections.abc import Iterator
from itertools import islice, pairwise
from typing import Any, Final, NamedTuple

from rayraft.errors import BadHistory
from rayraft.lab.history.edn import Map, Parser, Symbol
from rayraft.lab.history.models import Model, Register, Text
from rayraft.lab.history.operations import History, Kind, Recording, format_value

_EVENT_START: Final = re.compile(r"\d+\s+:|\S+\s+:(?:invoke|ok|fail|info)\s")
# What precedes the logger's name, such as the time and the thread, depends on the version and on the log's destination.
_LOGGER: Final = re.compile(rf"jepsen\.(?:util|print)(?::|\s+-)?\s+(?={_EVENT_START.pattern})")
_UNDATED_PREFIX: Final = re.compile(r"INFO\s+jepsen\.util\s+-")
_TEST_START: Final = re.compile(r"jepsen\.core\W+Running test")

_PROCESS, _TYPE, _FUNCTION, _KEY, _VALUE = map(Symbol, (":process", ":type", ":f", ":key", ":value"))
_INVOKE, _INFO = Symbol(":invoke"), Symbol(":info")
_MISSING: Final = object()
_COMMON_FUNCTIONS: Final = {"read": Kind.READ, "get": Kind.READ, "write": Kind.WRITE, "put": Kind.WRITE}
_REGISTER_FUNCTIONS: Final = _COMMON_FUNCTIONS | {"cas": Kind.CAS}
_TEXT_FUNCTIONS: Final = _COMMON_FUNCTIONS | {"append": Kind.APPEND}
_MICRO_OPERATIONS: Final = frozenset(map(Symbol, (":r", ":w", ":read", ":write", ":append")))
_SUPPORTED_MODELS_HINT: Final = (
    "Only registers (:read, :write, :cas) and, in EDN, string stores (:get, :put, :append) can be checked: use Knossos "
    "or Elle for other models"
)
_UNSUPPORTED_MODEL_BY_FUNCTION: Final = {
    "acquire": "mutex",
    "release": "mutex",
    "txn": "multi-register or transaction",
    "enqueue": "queue",
    "dequeue": "queue",
    "add": "set or counter",
    "transfer": "bank",
}


class _Event(NamedTuple):
    """An invocation or a completion."""

    line: int
    process: int | str
    type: str
    function: str
    value: Any
    key: Any = _MISSING


def is_log(lines: list[tuple[int, str]]) -> bool:
    return bool(_EVENT_START.match(lines[0][1])) or any(_LOGGER.search(line) for _, line in lines)


def read_log(lines: list[tuple[int, str]]) -> tuple[Model, History]:
    """Read the numbered lines of a register log, which has either only events or also other messages.

    Raises BadHistory.
    """
    starts = [number for number, line in lines if _TEST_START.search(line)]
    if len(starts) > 1:  # each test starts with empty registers
        raise BadHistory("a second test starts here: check the jepsen.log of each test by itself", line=starts[1])
    logged = [(number, line[logger.end() :]) for number, line in lines if (logger := _LOGGER.search(line))]
    events = [_parse_log_event(number, fields) for number, fields in logged or lines]
    # Only in the earliest logs, which Porcupine's histories come from, does :fail mean that the comparison failed.
    is_undated = any(_UNDATED_PREFIX.match(line) for _, line in lines)
    return Register(), _pair_events(_client_events(events), Register(), failed_cas_is_result=is_undated)


def read_edn(text: str) -> tuple[Model, History]:
    """Read an EDN history, and infer its model from the operations. Raises BadHistory."""
    events = _client_events(list(_parse_edn_events(text)))
    model = Text() if _is_string_store(events) else Register()
    return model, _pair_events(events, model, failed_cas_is_result=False)


def _parse_log_event(number: int, fields: str) -> _Event:
    """Parse a process, a type, a function and a value. In a completion, an error may follow as free text."""
    try:
        remaining = Parser(fields).values()
        values = list(islice(remaining, 3))
        if values[1:2] == [_INFO]:  # its value is never used, and that of a nemesis need not be EDN
            values.append(_MISSING)
        elif values[1:2] == [_INVOKE]:
            values.extend(remaining)
        else:
            values.extend(islice(remaining, 1))
    except ValueError as error:
        raise BadHistory(f"cannot parse {fields!r}: {error}", line=number) from error
    if len(values) != 4:
        raise BadHistory(f"expected a process, a type, a function and a value, not {fields!r}", line=number)
    event = _make_event(number, *values)
    if event.type == "fail" and fields.partition("]")[2].strip("] "):  # after an error, a cas has compared nothing
        return event._replace(value=_MISSING)
    return event


def _parse_edn_events(text: str) -> Iterator[_Event]:
    parser = Parser(text)
    try:
        if parser.is_empty():
            raise ValueError("the file contains only comments")
        for record in parser.records():
            if not (isinstance(record, Map) and {_PROCESS, _TYPE, _FUNCTION} <= record.keys()):
                raise ValueError(f"expected a map of :process, :type, :f and :value, not {format_value(record)}")
            value, key = record.get(_VALUE, _MISSING), record.get(_KEY, _MISSING)
            yield _make_event(parser.line, record[_PROCESS], record[_TYPE], record[_FUNCTION], value, key)
    except ValueError as error:
        raise BadHistory(str(error), line=parser.line) from error


def _make_event(line: int, process: Any, type: Any, function: Any, value: Any, key: Any = _MISSING) -> _Event:
    return _Event(
        line, process if isinstance(process, int) else _name(process), _name(type), _name(function), value, key
    )


def _name(value: Any) -> str:
    return str(value).removeprefix(":")


def _client_events(events: list[_Event]) -> list[_Event]:
    """Drop the events of fault injectors: the nemesis, and other named processes that only log ``:info`` events."""
    clients = {event.process for event in events if isinstance(event.process, int) or event.type != "info"}
    return [event for event in events if event.process in clients and event.process != "nemesis"]


def _is_string_store(events: list[_Event]) -> bool:
    invocations = [event for event in events if event.type == "invoke"]
    if any(event.function == "append" for event in invocations):
        return True
    return bool(invocations) and all(
        event.key is not _MISSING
        and (kind := _TEXT_FUNCTIONS.get(event.function)) is not None
        and (kind is Kind.READ or isinstance(event.value, str))
        for event in invocations
    )


def _has_independent_keys(events: list[_Event]) -> bool:
    """Return whether every value is ``[key value]``, as `jepsen.independent` writes it.

    A single register that stores pairs is different, because its reads are invoked with nil.
    """
    return all(
        event.key is _MISSING and _is_pair(event.value) and (event.function != "cas" or _is_pair(event.value[1]))
        for event in events
        if event.type == "invoke"
    )


def _is_pair(value: Any) -> bool:
    return isinstance(value, tuple) and len(value) == 2


def _is_transaction(value: Any) -> bool:
    """Return whether a value is a list of micro-operations, such as ``[[:r 1 nil] [:w 2 5]]``."""
    return (
        isinstance(value, tuple)
        and bool(value)
        and all(isinstance(item, tuple) and len(item) == 3 and item[0] in _MICRO_OPERATIONS for item in value)
    )


def _pair_events(events: list[_Event], model: Model, *, failed_cas_is_result: bool) -> History:
    # Line numbers serve as timestamps, so that an explanation points into the file, unless events share a line.
    use_lines = all(earlier.line < later.line for earlier, later in pairwise(events))
    pairing = _Pairing(model, _has_independent_keys(events), failed_cas_is_result)
    for position, event in enumerate(events, 1):
        try:
            pairing.add(event, event.line if use_lines else position)
        except ValueError as error:
            raise BadHistory(str(error), line=event.line) from error
    return pairing.recording.history()


class _Pairing:
    """Matches each completion with the pending invocation of the same process."""

    def __init__(self, model: Model, independent_keys: bool, failed_cas_is_result: bool) -> None:
        self._is_text = isinstance(model, Text)
        self._functions = _TEXT_FUNCTIONS if self._is_text else _REGISTER_FUNCTIONS
        self._independent_keys = independent_keys
        self._failed_cas_is_result = failed_cas_is_result
        self._pending: dict[int | str, tuple[int, _Event]] = {}
        self._now = 0
        self.recording = Recording(lambda: self._now)

    def add(self, event: _Event, timestamp: int) -> None:
        self._now = timestamp
        if event.type == "invoke":
            self._invoke(event)
        elif event.type not in ("ok", "fail", "info"):
            raise ValueError(f"unknown type {event.type!r}: use invoke, ok, fail or info")
        elif event.process not in self._pending:
            raise ValueError(f"process {event.process} completes an operation that it never invoked")
        elif event.type != "info":  # after an unknown outcome, the operation stays pending
            self._complete(event, *self._pending.pop(event.process))

    def _invoke(self, event: _Event) -> None:
        if (kind := self._functions.get(event.function)) is None:
            raise ValueError(_unsupported_function_message(event.function))
        if event.process in self._pending:
            raise ValueError(f"process {event.process} invokes an operation before its previous one has completed")
        key, value = self._key_and_value(event)
        if _is_transaction(value):  # treating it as one register's value would report false violations
            raise ValueError(f"unsupported multi-key transaction {format_value(value)}. {_SUPPORTED_MODELS_HINT}")
        if kind is Kind.READ:
            value = None
        elif value is _MISSING:
            raise ValueError(f"the {event.function} has no :value")
        elif kind is Kind.CAS and not _is_pair(value):
            raise ValueError(f"a cas takes [expected new], not {format_value(value)}")
        elif self._is_text and not isinstance(value, str):
            raise ValueError(
                f"invalid value for {kind.value}: {format_value(value)}. A history with appends must store strings"
            )
        self._pending[event.process] = self.recording.begin(event.process, kind, key, value), event

    def _complete(self, event: _Event, ticket: int, invocation: _Event) -> None:
        if event.function != invocation.function or event.key not in (invocation.key, _MISSING):
            raise ValueError(f"process {event.process} completes a different operation from the one it invoked")
        kind = self._functions[event.function]
        if event.type == "ok" and kind is Kind.READ:
            self.recording.end(ticket, self._read_result(event, invocation))
        elif event.type == "ok":
            self.recording.end(ticket, True if kind is Kind.CAS else None)
        elif self._failed_cas_is_result and kind is Kind.CAS and event.value == invocation.value:
            self.recording.end(ticket, False)
        else:
            self.recording.drop(ticket)

    def _read_result(self, event: _Event, invocation: _Event) -> Any:
        if self._independent_keys and not (_is_pair(event.value) and event.value[0] == invocation.value[0]):
            raise ValueError(f"a read of key {format_value(invocation.value[0])} must return [key value] for that key")
        _, value = self._key_and_value(event)
        if value is None or value is _MISSING:
            return "" if self._is_text else None
        return value

    def _key_and_value(self, event: _Event) -> tuple[str, Any]:
        key, value = event.value if self._independent_keys else (event.key, event.value)
        return "register" if key is _MISSING else str(key), value


def _unsupported_function_message(function: str) -> str:
    model = _UNSUPPORTED_MODEL_BY_FUNCTION.get(function)
    detail = f" (a {model} history)" if model else ""
    return f"unsupported function :{function}{detail}. {_SUPPORTED_MODELS_HINT}"
