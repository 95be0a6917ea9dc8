"""Notice a query that changes the object. Such a *writer* runs as a command from then on.

A query runs on one node, directly on the object, because a copy would cost more than most queries. So the node compares
the object's digest before and after. A false alarm only makes a method a command, which is right whatever it does.

The first calls of each query are compared in full, however long that takes. Later calls are sampled.
"""

import math
import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

from rayraft.machine.checks.shallow import ShallowSnapshot, take_shallow_snapshot
from rayraft.machine.hashing.attributes import AttributeHasher, OverLimit
from rayraft.machine.hashing.linear import linear_digest
from rayraft.machine.hashing.tags import UNTAGGED
from rayraft.machine.instance import Instance
from rayraft.machine.pickling.recursion import dump_object
from rayraft.machine.pickling.state import added_attributes, object_state, saved_attributes

RECORD_WRITERS = "__rayraft_writers__"  # the command that adds to `Services.writers`
FIRST_CALLS = 3  # of each query on each node
SAMPLE_TIME_SHARE = 0.02
MAX_SAMPLE_SECONDS = 0.2  # of CPU time for a digest; samples may run ahead of their share by half of that
FREE_SAMPLE_SECONDS = 0.0005  # so quick a digest does not count toward the share
MAX_DISK_VALUES = 16  # that are compared in one check
_NO_METHOD = ""  # stands for guards

type Fingerprint = bytes | dict[str, bytes | None]  # the digest of the state, or of each attribute that is small enough


class QueryWrites(BaseException):
    """Ends a packet of queries, whose calls must be sent as commands.

    ``writers`` is empty if it is unknown which call has changed the object.
    """

    def __init__(self, writers: Iterable[str]) -> None:
        self.writers = sorted(writers)


class SlowCheck(BaseException):
    """Ends a packet that must run again in the background, because the state is large. It has had no effect."""


class QueryCheck:
    """Checks the queries and guards of a user's class.

    A *span* is a run of calls between two comparisons. It is a whole packet, except that each first call of a method
    has a span of its own, so that a change can be traced to it.

    1. No result of a span that is seen to change the object is served.
    2. While ``is_dirty``, the object differs from the log. Nothing may use it until the node has rebuilt it.
    3. A span without a comparison of the whole state still notices attributes that were replaced or resized. Its
       methods are remembered until the replicas' digests agree.
    """

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self.is_dirty = False
        self.found: set[tuple[int, str]] = set()  # the writers that this node has seen, with their class versions
        self._unchecked: set[str] = set()  # since the last digest
        self._unchecked_before_digest: set[str] = set()
        self.first_calls = Counter[tuple[int, str]]()  # those that were checked, by class version and name
        self.may_defer = False  # whether to raise SlowCheck instead of hashing a large state
        self._has_deep_guard = False  # a guard has changed more than a shallow snapshot can restore
        self._hasher = AttributeHasher()
        self._is_cheap = True
        self.is_reading_state = False  # for a digest, or for the copy that a peek gets
        self.is_disposable = False  # whether this is a forked child that exits after one call
        self.seconds_spent = 0.0  # on all comparisons of digests
        self._paid_until = 0.0  # when the time spent on checks is within their share again
        self._fingerprint: Fingerprint | None = None  # of the present state

        # The current span.
        self._span: set[str] = set()
        self._is_first_call = False
        self._shallow: ShallowSnapshot | None = None
        self._disk_values: list[tuple[Any, bytes | None]] = []

    def invalidate(self) -> None:
        """Call this before the object changes in any other way than by a query."""
        self._fingerprint = None

    # --- writers ------------------------------------------------------------------------------------------------------

    def writers(self) -> list[str]:
        """Return the queries of the current class that this node knows to change the object."""
        known = self.found | self._instance.services.writers
        return sorted(name for version, name in known if version == self._instance.version)

    def unrecorded_writers(self) -> list[tuple[int, str]]:
        """Return the arguments for `RECORD_WRITERS`."""
        unrecorded = self.found - self._instance.services.writers
        return sorted(each for each in unrecorded if each[0] == self._instance.version)

    def add_writers(self, names: Iterable[str]) -> None:
        self.found.update((self._instance.version, name) for name in names)

    def on_digest(self) -> None:
        self._unchecked_before_digest |= self._unchecked
        self._unchecked = set()

    def on_states_agree(self) -> None:
        self._unchecked_before_digest.clear()

    def on_state_differs(self) -> list[str]:
        """Blame a divergence of this node on the queries that it has not checked in full, and return them."""
        names = sorted(self._unchecked_before_digest)
        self._unchecked_before_digest.clear()
        self.add_writers(names)
        return names

    # --- queries ------------------------------------------------------------------------------------------------------

    def run_queries(self, run: Callable[[], list[Any]]) -> list[Any]:
        """Run a packet whose calls go through `call`. Raise QueryWrites or SlowCheck."""
        try:
            return run()
        finally:
            if self._span:
                self._end_span()

    def call(self, name: str, query: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if name not in self._span:
            self._admit(name)
        return query(*args, **kwargs)

    def _admit(self, name: str) -> None:
        if _NO_METHOD in self._span:
            return
        key = self._instance.version, name
        if key in self.found or key in self._instance.services.writers:
            raise QueryWrites([name])
        is_first_call = self.first_calls[key] < FIRST_CALLS
        if self._span and (is_first_call or self._is_first_call):
            self._end_span()
        if not self._span:
            self._begin_span(is_first_call=is_first_call)
            self._instance.rows.on_query_read = self._watch_disk_value
            self._instance.rows.has_refused_write = False
        if is_first_call:
            self.first_calls[key] += 1
        self._span.add(name)

    def _begin_span(self, *, is_first_call: bool) -> None:
        self._is_first_call = is_first_call
        if not self._is_cheap or (is_first_call and type(self._fingerprint) is not bytes):
            self._fingerprint = None
        if self._fingerprint is None and (is_first_call or self._is_sample_due()):
            self._fingerprint = self._measure(self._take_fingerprint)
        self._shallow = None if type(self._fingerprint) is bytes else take_shallow_snapshot(self._attributes)

    def _is_sample_due(self) -> bool:
        return self._is_cheap or (self._paid_until - time.monotonic()) * SAMPLE_TIME_SHARE <= MAX_SAMPLE_SECONDS / 2

    def _end_span(self) -> None:
        names, self._span = self._span, set()
        disk_values, self._disk_values = self._disk_values, []
        self._instance.rows.on_query_read = None
        is_thorough = type(self._fingerprint) is bytes
        if self._has_changed(self._shallow):
            self.is_dirty = True
        elif not self._has_written_to_disk(disk_values):
            if not is_thorough:
                self._unchecked |= names
            return
        if len(names) == 1:
            self.add_writers(names)
            raise QueryWrites(names)
        for name in names:
            del self.first_calls[self._instance.version, name]
        raise QueryWrites(())

    def _has_written_to_disk(self, values: list[tuple[Any, bytes | None]]) -> bool:
        """A DiskDict refuses a query's writes and gives it copies, so there is nothing to undo."""
        return self._instance.rows.has_refused_write or any(_digest(value) != before for value, before in values)

    def _watch_disk_value(self, value: Any) -> None:
        if self._fingerprint is not None and len(self._disk_values) < MAX_DISK_VALUES:
            self._disk_values.append((value, _digest(value)))

    # --- guards -------------------------------------------------------------------------------------------------------

    def run_without_effect(self, run: Callable[[], list[Any]]) -> list[Any]:
        """Run calls that no caller could send as commands, such as guards, and undo their changes."""
        shallow = take_shallow_snapshot(self._attributes)
        self._begin_span(is_first_call=False)
        copy = dump_object(self._instance.obj) if self._has_deep_guard and type(self._fingerprint) is bytes else None
        self._span = {_NO_METHOD}
        try:
            return run()
        finally:
            self._span = set()
            self._undo(shallow, copy)

    def _undo(self, shallow: ShallowSnapshot, copy: bytes | None) -> None:
        if self._has_shallow_change(shallow):
            shallow.restore(self._attributes)
        if not self._has_changed(shallow):
            return
        self._has_deep_guard = True
        if copy is None:
            self.is_dirty = True
        else:  # a guard runs after every command, which is too often for a rebuild
            self._instance.undo_guard(copy)

    # --- comparing ----------------------------------------------------------------------------------------------------

    @property
    def _attributes(self) -> dict[str, Any]:
        return getattr(self._instance.obj, "__dict__", {})

    def _has_changed(self, shallow: ShallowSnapshot | None) -> bool:
        self._shallow = None  # it would keep replaced values alive
        if shallow is not None and self._has_shallow_change(shallow):
            return True
        before = self._fingerprint
        if before is None:
            return False
        if isinstance(before, bytes):
            return self._measure(self._state_digest) != before
        after = self._measure(self._attribute_digests)
        return any(digest and after.get(name) not in (None, digest) for name, digest in before.items())

    def _has_shallow_change(self, before: ShallowSnapshot) -> bool:
        """Return whether an attribute has changed, other than one that is left out of the state."""
        changed = before.changed_attributes(self._attributes)
        if not changed:
            return False
        is_removed = any(name not in self._attributes for name in changed)
        return is_removed or not saved_attributes(self._instance.obj).keys().isdisjoint(changed)

    def _take_fingerprint(self) -> Fingerprint:
        began = time.thread_time()
        is_limited = self.may_defer or not self._is_first_call
        try:
            digest = self._state_digest(began + MAX_SAMPLE_SECONDS if is_limited else math.inf)
        except OverLimit:
            if self._is_first_call:
                raise SlowCheck from None
            digest = None
        fingerprint = digest or self._attribute_digests()
        self._is_cheap = time.thread_time() - began <= FREE_SAMPLE_SECONDS
        return fingerprint

    def _measure[Value](self, take_digest: Callable[[], Value]) -> Value:
        began = time.monotonic()
        self.is_reading_state = True
        try:
            return take_digest()
        finally:
            self.is_reading_state = False
            seconds = time.monotonic() - began
            self.seconds_spent += seconds
            if not self._is_cheap:
                self._paid_until = max(self._paid_until, began) + seconds / SAMPLE_TIME_SHARE

    def _state_digest(self, deadline: float = math.inf) -> bytes | None:
        """Hash what a snapshot holds. The class's digest hook may cover only a part of that."""
        obj = self._instance.obj
        try:
            state = object_state(obj), added_attributes(obj)
        except Exception:
            return None
        return _digest(state, deadline)

    def _attribute_digests(self) -> dict[str, bytes | None]:
        return self._hasher.digests(self._instance.obj, UNTAGGED) or {}


def _digest(value: Any, deadline: float = math.inf) -> bytes | None:
    """Return None if hashing fails. Raise OverLimit when this thread's CPU time reaches ``deadline``."""

    def watch(part: Any) -> None:
        if time.thread_time() > deadline:
            raise OverLimit

    try:
        return linear_digest(value, watch=id if deadline == math.inf else watch)
    except Exception:
        return None
