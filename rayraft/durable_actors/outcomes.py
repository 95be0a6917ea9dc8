"""The outcomes of recent calls that changed the state, with which an actor answers Ray's retries."""

import pickle
import threading
from collections import OrderedDict, deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec

from rayraft.durable_actors.layout import OUTCOMES_PREFIX
from rayraft.durable_actors.values import Codec
from rayraft.errors import CommandFailed
from rayraft.machine.pickling.arguments import PICKLE_PROTOCOL, PLAIN_TYPES
from rayraft.machine.pickling.fidelity.subclasses import register_error_class

PAGE_BYTES = 1 << 10  # a page is written again with each new outcome until it has this size
MAX_CALLS = 10_000  # far more than the calls whose replies can be on their way, which is what Ray retries
MAX_LOG_BYTES = 32 << 20
MAX_OUTCOME_BYTES = 64 << 20
SMALL_RESULT_SIZE = 4 << 10
SMALL_ITEM_SIZE = 32
# Ray does not tell an actor of `retry_exceptions` in a call's options. No reply gets lost this many times in a row.
MAX_REPEATED_ERRORS = 10
_RESULT_TAG = b"R"
_ERROR_TAG = b"E"
_INTERRUPTION_TAG = b"I"  # followed by a limit for the number of items that its generator has sent
_decode_page = msgspec.msgpack.Decoder(dict[str, bytes]).decode


class Outcome(NamedTuple):
    """What a call returned or raised."""

    value: Any
    is_error: bool = False

    @property
    def is_storable(self) -> bool:
        """Whether a retry may get it. A cancellation or an exit belongs to one attempt."""
        return not self.is_error or isinstance(self.value, Exception)

    @property
    def is_small(self) -> bool:
        return self.is_error or _room_left(self.value, SMALL_RESULT_SIZE) >= 0

    @property
    def is_mutable(self) -> bool:
        return not self.is_error and type(self.value) not in PLAIN_TYPES

    def unwrap(self) -> Any:
        if self.is_error:
            register_error_class(type(self.value))  # a restarted actor has only loaded it
            raise self.value
        return self.value

    def dump(self, codec: Codec) -> bytes | None:
        """Return the stored form, or None if there is none. Ray may still be able to send the value itself."""
        try:
            data = codec.dumps(self.value)
        except Exception:
            return None
        return (_ERROR_TAG if self.is_error else _RESULT_TAG) + data if len(data) <= MAX_OUTCOME_BYTES else None

    def dump_dropped(self) -> bytes:
        return _ERROR_TAG if self.is_error else _RESULT_TAG

    def dump_if_small(self, codec: Codec) -> bytes:
        if self.is_error:
            return self.dump(codec) or self.dump_dropped()
        return _RESULT_TAG + pickle.dumps(self.value, PICKLE_PROTOCOL) if self.is_small else self.dump_dropped()

    @classmethod
    def load(cls, data: bytes, codec: Codec) -> Outcome:
        if data.startswith(_INTERRUPTION_TAG):
            error = CommandFailed(
                "an earlier attempt at this call may have made changes that are saved, so the call does not run again. "
                "Call the actor to read its current state. If the method is safe to repeat, mark it with "
                "@ray.method(retry_exceptions=[rayraft.CommandFailed]), or with @rayraft.query if it changes nothing"
            )
            return cls(error, True)
        if not data[1:]:
            why = "is no longer stored, because it was too large, could not be pickled, or had to make room"
            return cls(_lost_outcome(why), True)
        try:
            return cls(codec.loads(data[1:]), data.startswith(_ERROR_TAG))
        except Exception as error:
            return cls(_lost_outcome(f"cannot be unpickled ({type(error).__name__}: {error})"), True)


def dump_interruption(items: int) -> bytes:
    """Return the entry of a call that has no outcome to repeat: it is unfinished, cancelled, or a generator."""
    return b"%b%d" % (_INTERRUPTION_TAG, items)


def count_items(data: bytes) -> int:
    return int(data[1:]) if data.startswith(_INTERRUPTION_TAG) else 0


def _reduced(data: bytes) -> bytes:
    return data if data.startswith(_INTERRUPTION_TAG) else data[:1]


def _room_left(value: Any, room: int) -> int:
    """Return what plain data leaves of this many bytes, roughly. It is negative for anything else."""
    room -= SMALL_ITEM_SIZE
    if type(value) in (str, bytes):
        return room - len(value)
    if type(value) in PLAIN_TYPES:
        return room
    if type(value) not in (tuple, list, set, frozenset, dict) or len(value) * SMALL_ITEM_SIZE > room:
        return -1
    for item in [*value, *value.values()] if type(value) is dict else [*value]:
        room = _room_left(item, room)
        if room < 0:
            break
    return room


def _lost_outcome(why: str) -> CommandFailed:
    return CommandFailed(
        f"this call has run and its changes are saved, but its outcome {why}. Call the actor to read its current state"
    )


@dataclass(slots=True, eq=False)
class Page:
    number: int
    outcomes: dict[str, bytes]  # by task ID
    size: int  # when it was last whole

    @property
    def key(self) -> str:
        return f"{OUTCOMES_PREFIX}{self.number}"

    @property
    def is_whole(self) -> bool:
        return any(data != _reduced(data) for data in self.outcomes.values())

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self.outcomes)


def _put_bounded(recent: OrderedDict[str, Any], task: str, value: Any) -> None:
    recent[task] = value
    if len(recent) > MAX_CALLS:
        recent.popitem(last=False)


class OutcomeLog:
    """The stored outcomes by task ID, in pages so that one actor needs few keys.

    1. The oldest page is deleted once the others have `MAX_CALLS` outcomes.
    2. The pages with whole outcomes take at most `MAX_LOG_BYTES`, unless there are only two. Older outcomes are reduced
       to their tags, so that a retry fails instead of running again.
    3. At most `MAX_CALLS` outcomes are deferred, which means that they wait in memory for a save.
    """

    def __init__(self, stored_pages: Mapping[str, bytes]) -> None:
        numbered = sorted((int(key.removeprefix(OUTCOMES_PREFIX)), page) for key, page in stored_pages.items())
        self._pages = deque(Page(number, _decode_page(page), len(page)) for number, page in numbered)  # oldest first
        self._whole_pages = deque(page for page in self._pages if page.is_whole or page is self._pages[-1])
        self._calls = sum(len(page.outcomes) for page in self._pages)
        self._bytes = sum(page.size for page in self._whole_pages)
        self._page_of_task = {task: page for page in self._pages for task in page.outcomes}
        self._deferred: OrderedDict[str, bytes] = OrderedDict()
        self._repeats: OrderedDict[str, int] = OrderedDict()  # how often each task has got its error again
        self._lock = threading.Lock()  # protects those two, which calls change without the saver's lock

    def find(self, task: str) -> bytes | None:
        """Return the entry for a retry of this task, or None if the task must run."""
        data = self._deferred.get(task)
        if data is not None:
            return data
        page = self._page_of_task.get(task)
        return None if page is None else page.outcomes[task]

    def is_asked_again_and_again(self, task: str) -> bool:
        """Count a retry of a task that has failed, and return whether only ``retry_exceptions`` can explain so many."""
        with self._lock:
            repeats = self._repeats.get(task, 0) + 1
            _put_bounded(self._repeats, task, repeats)
        return repeats > MAX_REPEATED_ERRORS

    def defer(self, task: str, data: bytes) -> None:
        with self._lock:
            _put_bounded(self._deferred, task, data)

    def deferred(self) -> dict[str, bytes]:
        with self._lock:
            return dict(self._deferred)

    def add(self, entries: Mapping[str, bytes]) -> dict[str, bytes | None]:
        """Record entries by task, and return the keys to write or, with None, to delete."""
        written: dict[Page, None] = {}
        for task, data in entries.items():
            page = self._page_with_room()
            self._calls += task not in page.outcomes
            page.outcomes[task] = data
            self._resize(page, page.size + len(task) + len(data))
            self._page_of_task[task] = page
            written[page] = None
        if self._deferred:
            self._forget_deferred(entries)
        changes: dict[str, bytes | None] = {}
        for page in written:
            encoded = changes[page.key] = page.encode()
            self._resize(page, len(encoded))
        while self._has_too_many_bytes():
            reduced = self._reduce_oldest_whole_page()
            changes[reduced.key] = reduced.encode()
        while self._has_too_many_calls():
            changes[self._delete_oldest_page().key] = None
        return changes

    def _resize(self, page: Page, size: int) -> None:
        self._bytes += size - page.size
        page.size = size

    def _forget_deferred(self, entries: Mapping[str, bytes]) -> None:
        with self._lock:
            for task, data in entries.items():
                if self._deferred.get(task) is data:
                    del self._deferred[task]

    def _page_with_room(self) -> Page:
        if not self._pages or self._pages[-1].size >= PAGE_BYTES:
            number = self._pages[-1].number + 1 if self._pages else 0
            self._pages.append(Page(number, {}, 0))
            self._whole_pages.append(self._pages[-1])
        return self._pages[-1]

    def _has_too_many_bytes(self) -> bool:
        return self._bytes > MAX_LOG_BYTES and len(self._whole_pages) > 2

    def _has_too_many_calls(self) -> bool:
        return bool(self._pages) and self._calls - len(self._pages[0].outcomes) >= MAX_CALLS

    def _reduce_oldest_whole_page(self) -> Page:
        page = self._whole_pages.popleft()
        self._bytes -= page.size
        page.outcomes = {task: _reduced(data) for task, data in page.outcomes.items()}
        return page

    def _delete_oldest_page(self) -> Page:
        if self._whole_pages[0] is self._pages[0]:
            self._reduce_oldest_whole_page()
        page = self._pages.popleft()
        self._calls -= len(page.outcomes)
        for task in page.outcomes:
            if self._page_of_task.get(task) is page:
                del self._page_of_task[task]
        return page

    def check_invariants(self) -> None:
        assert self._calls == sum(len(page.outcomes) for page in self._pages), "1: the calls are counted"
        assert not self._has_too_many_calls(), "1: they are bounded"
        assert {*self._page_of_task.values()} <= {*self._pages}, "1: a deleted outcome is forgotten"
        assert self._bytes == sum(page.size for page in self._whole_pages), "2: the bytes are counted"
        assert not self._has_too_many_bytes(), "2: they are bounded"
        assert len(self._deferred) <= MAX_CALLS, "3: the deferred outcomes are bounded"
