"""Find and describe the calls in log entries, without the object's state and without unpickling anything."""

import pickle
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from rayraft.cli.pickle_preview import ELLIPSIS, Outline, is_kind, outline, preview
from rayraft.machine.calls import (
    BROADCAST_CALL,
    ENVELOPES,
    KEYED_CALL_METHOD,
    REJECTED_CALL,
    decode_msgpack_call,
)
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.sharding.routes import MODIFY_COMMAND
from rayraft.machine.streamed_queries import STREAMED_QUERY
from rayraft.machine.timer_calls import FIRE_TIMER_COMMAND
from rayraft.machine.wire.fragments import Reassembly
from rayraft.machine.wire.requests import (
    ARCHIVE_SESSION,
    CLOSE_SESSION,
    NEW_SESSION,
    TIMER_SESSION,
    CommandBatch,
    Fragment,
    RequestHeader,
    request_header,
    request_packet,
    view_calls,
)
from rayraft.raft.types import Entry

PREVIEW_CHARS: Final = 100
MAX_PARSED_BYTES: Final = 256 << 10  # of a pickle, which may begin with the code of its classes


class LoggedCall(NamedTuple):
    position: tuple[int, int]  # of its request in the entry, and of the call in the request
    session: int
    item: Any  # as from `decode_msgpack_call`, without its envelopes
    key: str | None = None  # the idempotency key


class CallFinder:
    """Follows the sessions and fragments of consecutive entries, which may begin anywhere in the log."""

    def __init__(self) -> None:
        self._last_numbers: dict[int, int] = {}  # of the applied requests, by session
        self._fragments = Reassembly()

    def calls_in(self, entry: Entry, batch: CommandBatch) -> Iterator[LoggedCall]:
        """Yield the commands of the next entry. A large request belongs to the entry with its last fragment."""
        for position, request in enumerate(self._requests(entry, batch)):
            header = request_header(request)
            if not self._admit(header):
                continue
            for number, encoded in enumerate(view_calls(request_packet(request))):
                call = _without_envelopes(LoggedCall((position, number), header.session, decode_msgpack_call(encoded)))
                if call is not None:
                    yield call

    def _requests(self, entry: Entry, batch: CommandBatch) -> list[Any]:
        if not isinstance(fragment := batch.requests, Fragment):
            return fragment
        if fragment.offset and not self._fragments.received:  # it began before these entries
            return []
        request = self._fragments.add(entry.term, fragment)
        return [] if request is None else [request]

    def _admit(self, header: RequestHeader) -> bool:
        """Return whether a request has calls and is the next of its session, as `SessionTable` requires."""
        if header.session == TIMER_SESSION:
            return True
        if header.session in (NEW_SESSION, ARCHIVE_SESSION) or header.number == CLOSE_SESSION:
            return False
        last = self._last_numbers.get(header.session, header.number - 1)
        if header.number != max(last, header.last_reply_received) + 1:
            return False
        self._last_numbers[header.session] = header.number
        return True


def _without_envelopes(call: LoggedCall) -> LoggedCall | None:
    """Return None for a call that cannot have changed anything."""
    match call.item:
        case [str(method), *_] if method in (STREAMED_QUERY, REJECTED_CALL):
            return None
        case [str(method), *arguments, bytes(enclosed)] if method in (*ENVELOPES, BROADCAST_CALL):
            if not enclosed:  # a probe for the support of keys
                return None
            key = arguments[1] if method == KEYED_CALL_METHOD else call.key
            return _without_envelopes(call._replace(item=decode_msgpack_call(enclosed), key=key))
    return call


def calls_method(item: Any, name: str) -> bool:
    """Return whether `describe_call` gives this name. Most other pickles are ruled out without parsing them."""
    if type(item) is list:
        return _shown_name(item[0]) == name
    return name.removeprefix("rayraft.").encode(errors="replace") in item and describe_call(item)[0] == name


def describe_call(item: Any) -> tuple[str, str]:
    """Return the method's name, and a preview of the arguments."""
    if type(item) is list:
        item = pickle.dumps((item[0], tuple(item[1:]), {}))  # so that all calls get the same preview
    method, arguments, keywords = _parse_pickled_call(item)
    if method == UPGRADE_COMMAND:
        return _shown_name(method), f"from version {arguments[0]}"
    if method == MODIFY_COMMAND:
        name, key, _function, *rest = arguments + [None] * (3 - len(arguments))  # the pickle may be cut off
        arguments, keywords = [Outline("name", name), *rest], [] if key is None else ["key", key]
    shown = [preview(each, PREVIEW_CHARS) for each in arguments[:PREVIEW_CHARS]]
    pairs = zip(keywords[::2], keywords[1::2], strict=False)
    shown += [f"{name}={preview(value, PREVIEW_CHARS)}" for name, value in pairs]
    text = ", ".join(shown)
    return _shown_name(method), text if len(text) <= PREVIEW_CHARS else text[: PREVIEW_CHARS - 1] + ELLIPSIS


def _shown_name(method: str) -> str:
    if method == FIRE_TIMER_COMMAND:
        return "rayraft.after"
    return f"rayraft.{method.removeprefix('__rayraft_').rstrip('_')}" if method.startswith("__rayraft_") else method


def _parse_pickled_call(data: bytes) -> tuple[str, list[Any], list[Any]]:
    """Return the method, the arguments, and the keywords alternating with their values."""
    call = outline(data[:MAX_PARSED_BYTES])
    match call.items if is_kind(call, "tuple") else []:
        case [str(method), Outline(kind="tuple") as arguments, Outline(kind="dict") as keywords]:
            return method, arguments.items, keywords.items
        case [str(method), Outline(kind="tuple", is_cut=True) as arguments]:
            return method, arguments.items, []
        case [str(method), *arguments]:  # it is cut off before the opcode that makes them a tuple
            return method, arguments, []
    return "?", [Outline("name", ELLIPSIS)], []
