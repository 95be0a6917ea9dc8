"""The outcomes of recent calls that changed the state, with which an actor answers Ray's retries."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec

from rayraft.errors import CommandFailed
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.ray.durable.layout import OUTCOMES_PREFIX
from rayraft.ray.durable.values import Codec

PAGE_BYTES = 4 << 10  # a page is written again with each new outcome until it has this size
MAX_CALLS = 10_000  # far more than the calls whose replies can be on their way, which is what Ray retries
MAX_LOG_BYTES = 32 << 20
MAX_OUTCOME_BYTES = 64 << 20
_RESULT_TAG = b"R"
_ERROR_TAG = b"E"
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
    def is_mutable(self) -> bool:
        return not self.is_error and type(self.value) not in PLAIN_TYPES

    def unwrap(self) -> Any:
        if self.is_error:
            raise self.value
        return self.value

    def dump(self, codec: Codec) -> bytes | None:
        """Return the stored form, or None if there is none. Ray may still be able to send the value itself."""
        try:
            data = codec.dumps(self.value)
        except Exception:
            return None
        return (_ERROR_TAG if self.is_error else _RESULT_TAG) + data if len(data) <= MAX_OUTCOME_BYTES else None

    @staticmethod
    def dump_substitute(codec: Codec) -> bytes:
        return _ERROR_TAG + codec.dumps(
            _lost_outcome(f"could not be pickled, or exceeds {MAX_OUTCOME_BYTES >> 20} MiB")
        )

    @classmethod
    def load(cls, data: bytes, codec: Codec) -> Outcome:
        if not data[1:]:
            why = f"is no longer stored, because later ones have filled the limit of {MAX_LOG_BYTES >> 20} MiB"
            return cls(_lost_outcome(why), True)
        try:
            return cls(codec.loads(data[1:]), data.startswith(_ERROR_TAG))
        except Exception as error:
            return cls(_lost_outcome(f"cannot be unpickled ({type(error).__name__}: {error})"), True)


def _lost_outcome(why: str) -> CommandFailed:
    return CommandFailed(
        f"this call has run and its changes are saved, but its outcome {why}. Call the actor to read its current state"
    )


@dataclass(slots=True, eq=False)
class Page:
    number: int
    outcomes: dict[str, bytes]  # by task ID
    size: int  # of the last `encode`

    @property
    def key(self) -> str:
        return f"{OUTCOMES_PREFIX}{self.number}"

    def encode(self) -> bytes:
        encoded = msgspec.msgpack.encode(self.outcomes)
        self.size = len(encoded)
        return encoded


class OutcomeLog:
    """The stored outcomes by task ID, in pages so that one actor needs few keys.

    1. The oldest page is deleted once the others have `MAX_CALLS` outcomes.
    2. The pages with whole outcomes take at most `MAX_LOG_BYTES`, unless there are only two. Older outcomes are reduced
       to their tags, so that a retry fails instead of running again.
    3. An exception is returned only once, and only by the process after the one that raised it. Any other retry comes
       from ``retry_exceptions``, whose purpose is to run the method again.
    """

    def __init__(self, stored_pages: Mapping[str, bytes]) -> None:
        numbered = sorted((int(key.removeprefix(OUTCOMES_PREFIX)), page) for key, page in stored_pages.items())
        self._pages = deque(Page(number, _decode_page(page), len(page)) for number, page in numbered)  # oldest first
        self._whole_pages = deque(page for page in self._pages if any(data[1:] for data in page.outcomes.values()))
        self._calls = sum(len(page.outcomes) for page in self._pages)
        self._bytes = sum(page.size for page in self._whole_pages)
        self._page_of_task = {task: page for page in self._pages for task in page.outcomes}

    def take(self, task: str) -> bytes | None:
        """Return the outcome for a retry of this task, or None if the task must run."""
        page = self._page_of_task.get(task)
        if page is None:
            return None
        data = page.outcomes[task]
        if data.startswith(_ERROR_TAG):
            self._page_of_task.pop(task, None)
        return data

    def add(self, task: str, data: bytes) -> dict[str, bytes | None]:
        """Record an outcome, and return the keys to write or, with None, to delete."""
        page = self._page_with_room()
        self._calls += task not in page.outcomes
        self._bytes -= page.size
        page.outcomes[task] = data
        changes: dict[str, bytes | None] = {page.key: page.encode()}
        self._bytes += page.size
        if not data.startswith(_ERROR_TAG):
            self._page_of_task[task] = page
        while self._has_too_many_bytes():
            reduced = self._reduce_oldest_whole_page()
            changes[reduced.key] = reduced.encode()
        while self._has_too_many_calls():
            changes[self._delete_oldest_page().key] = None
        return changes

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
        page.outcomes = {task: data[:1] for task, data in page.outcomes.items()}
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
