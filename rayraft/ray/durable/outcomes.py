"""The outcomes of recent calls that changed the state, with which an actor answers Ray's retries."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec

from rayraft.errors import CommandFailed
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.ray.durable.store import OUTCOMES_PREFIX
from rayraft.ray.durable.values import Codec

PAGE_BYTES = 4 << 10  # a page is written again with each new outcome until it has this size
MAX_PAGES = 64
MAX_LOG_BYTES = 16 << 20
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
        try:
            return cls(codec.loads(data[1:]), data.startswith(_ERROR_TAG))
        except Exception as error:
            return cls(_lost_outcome(f"cannot be unpickled ({type(error).__name__}: {error})"), True)


def _lost_outcome(why: str) -> CommandFailed:
    return CommandFailed(
        f"this call has run and its changes are saved, but its outcome {why}. Call the actor to read its current state"
    )


class OutcomeLog:
    """The stored outcomes by task ID, in pages so that one actor needs few keys.

    1. There are at most `MAX_PAGES` pages. Without the newest two, they take at most `MAX_LOG_BYTES`.
    2. An exception is returned only once, and only by the process after the one that raised it. Any other retry comes
       from ``retry_exceptions``, whose purpose is to run the method again.
    """

    def __init__(self, stored_pages: Mapping[str, bytes]) -> None:
        numbered = sorted((int(key.removeprefix(OUTCOMES_PREFIX)), page) for key, page in stored_pages.items())
        self._pages = {number: _decode_page(page) for number, page in numbered}  # oldest first
        self._sizes = {number: len(page) for number, page in numbered}
        self._by_task = {task: data for page in self._pages.values() for task, data in page.items()}

    def take(self, task: str) -> bytes | None:
        """Return the outcome for a retry of this task, or None if the task must run."""
        data = self._by_task.get(task)
        if data is not None and data.startswith(_ERROR_TAG):
            self._by_task.pop(task, None)
        return data

    def add(self, task: str, data: bytes) -> dict[str, bytes | None]:
        """Record an outcome, and return the keys to write or, with None, to delete."""
        number = next(reversed(self._pages), 0)
        if self._sizes.get(number, 0) >= PAGE_BYTES:
            number += 1
        self._pages.setdefault(number, {})[task] = data
        if not data.startswith(_ERROR_TAG):
            self._by_task[task] = data
        page = msgspec.msgpack.encode(self._pages[number])
        self._sizes[number] = len(page)
        changes: dict[str, bytes | None] = {f"{OUTCOMES_PREFIX}{number}": page}
        while self._is_too_large():
            changes[f"{OUTCOMES_PREFIX}{self._drop_oldest_page()}"] = None
        return changes

    def _is_too_large(self) -> bool:
        return len(self._pages) > MAX_PAGES or sum([*self._sizes.values()][:-2]) > MAX_LOG_BYTES

    def _drop_oldest_page(self) -> int:
        number = next(iter(self._pages))
        del self._sizes[number]
        for task, data in self._pages.pop(number).items():
            if self._by_task.get(task) is data:
                del self._by_task[task]
        return number

    def check_invariants(self) -> None:
        assert not self._is_too_large(), "1: the log is bounded"
        stored = {task for page in self._pages.values() for task in page}
        assert self._by_task.keys() <= stored, "1: a dropped outcome is forgotten"
