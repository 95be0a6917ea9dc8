"""Keep queries from changing the object: undo what a query changes all the same, and name that query.

A query runs on one node only, and on the object itself, because a copy would cost more than most queries do. Looking up
a missing key in a `collections.defaultdict` creates the key, and from then on the state of this node differs from the
others'. Such queries are common and look right, so they are answered and not refused.
"""

from __future__ import annotations

import io
import logging
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Set
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import cloudpickle
import msgspec

from rayraft.machine.arguments import PLAIN
from rayraft.machine.calls import Call, decode_calls, open_call
from rayraft.machine.code.classes import LoadedClass
from rayraft.machine.digest import digest_of
from rayraft.machine.interrupter import Interrupter, Overtime
from rayraft.machine.marks import marked_methods
from rayraft.machine.state import attributes_in, cached_names, keeps_its_state_itself, mere_caches, object_state

log = logging.getLogger("rayraft")
Method = Callable[..., Any]

SIZED = frozenset({dict, list, set, bytearray, defaultdict, OrderedDict, Counter, deque})
SMALL = 64 << 10  # bytes of a pickled state; it can be copied before and after a query in well under a millisecond
FEW = 1_000  # items at most in all containers of such a state
MORE = 16  # times `SMALL` is the limit for a query that is known to change the object
FIRST_CALLS = 3  # calls of each query that are checked in full
CHECK_EVERY = 1_000  # packets, once more for each query
WATCHED_CALLS = 100  # of each query, once states differ
MAX_NAMES = 3  # attributes that a message names
REMEMBERED = 16  # packets of queries, each of at most `SMALL` bytes


class Outline(NamedTuple):
    """What can be seen of an object at a glance: its attributes, and the sizes of the containers among them."""

    attributes: dict[str, Any]
    containers: list[Any]
    sizes: list[int]

    def changed(self, attributes: dict[str, Any]) -> list[str]:
        """Return the names of the attributes that were added, removed or replaced, or have another size."""
        held = self.attributes
        grown = {id(item) for item, size in zip(self.containers, self.sizes, strict=True) if len(item) != size}
        names = [name for name, value in held.items() if attributes.get(name, self) is not value or id(value) in grown]
        return names + [name for name in attributes if name not in held]

    def put_back(self, attributes: dict[str, Any]) -> None:
        """Restore the attributes. A container that has grown loses its newest items; other changes in it stay."""
        attributes.clear()
        attributes.update(self.attributes)
        for container, size in zip(self.containers, self.sizes, strict=True):
            if isinstance(container, dict):
                while len(container) > size:
                    container.popitem()
            elif isinstance(container, (list, bytearray)):
                del container[size:]


def outline(attributes: dict[str, Any]) -> Outline:
    containers = [value for value in attributes.values() if type(value) in SIZED]
    return Outline(attributes.copy(), containers, [*map(len, containers)])


class QueryGuard:
    """Runs the queries of one object.

    1. After each packet the outline of the object is compared. If it has changed, it is restored, and the packet is run
       again with each call checked, so that no answer shows what another query has done.
    2. While the state is small, the first calls of each query, and then a few, are checked in full: the whole
       state is compared, and restored if it differs. A query that was found to change the object is checked at each
       call.
    3. Cached properties that commands read (all but `mere_caches`) are taken out of the object when a query has filled
       them, because a command must find the same on every node. The next queries find them again. Call `forget` before
       commands run.
    4. A query may be interrupted (`Interrupter`). The outline is then restored, caches included.
    """

    def __init__(
        self, loaded: LoadedClass, methods: dict[str, Method], replace: Callable[[Any], None], interrupter: Interrupter
    ) -> None:
        """``methods`` maps names to queries; ``replace`` makes an object of the given state and calls `bind`."""
        self.named: dict[str, str] = {}  # query that was found to change the object -> which attributes
        self._methods = methods
        self._replace = replace
        self._call = interrupter.call
        self._names = loaded.names
        self._object: Any = None
        self._attributes: dict[str, Any] = {}
        self._outline: Outline | None = None  # still true, unless a query has changed the object
        # Attributes that are no part of the state: caches, and what `__getstate__` leaves out, such as connections.
        self._transient = {*mere_caches(loaded.cls)}
        self._shared_caches = cached_names(loaded.cls) - self._transient  # cached properties that commands read
        self._to_hide: Set[str] = set()  # those of them that no command has filled
        self._hidden: dict[str, Any] = {}  # their values, as queries have filled them since the last command
        # How many calls of each query are still to be checked in full.
        self._checks = {name: FIRST_CALLS for name, mark in marked_methods(loaded.cls).items() if not mark.is_command}
        self._packets = 0
        self._recent: deque[bytes] = deque(maxlen=REMEMBERED)

    def bind(self, obj: Any) -> None:
        """Run the queries on ``obj`` from now on."""
        self._object, self._attributes = obj, getattr(obj, "__dict__", {})
        self.forget()
        self._set_checks(self._checks)

    def forget(self) -> None:
        """Expect changes: commands are about to run."""
        self._outline = None
        if self._hidden:
            self._hidden.clear()

    def _note_outline(self) -> Outline:
        self._to_hide = self._shared_caches - self._attributes.keys()
        self._outline = outline(self._attributes)
        return self._outline

    def _set_checks(self, checks: dict[str, int]) -> None:
        """Let the next calls of each query, so many of them, go through `_checked`, and the others to the object."""
        self._checks = checks
        for name, count in checks.items():
            check = count > 0 or name in self.named
            method = getattr(self._object, name)
            self._methods[name] = partial(self._checked, name) if check else partial(self._call, method)

    def check_next(self, calls: int) -> None:
        """Check the next ``calls`` calls of each query in full."""
        self._set_checks({name: max(calls, count) for name, count in self._checks.items()})

    def answer(self, run: Callable[[bytes], list[Any]], packet: bytes) -> list[Any]:
        """Return what ``run`` returns for a packet of queries. It calls the ``methods``."""
        self._packets += 1
        if self._packets % CHECK_EVERY == 0:
            self.check_next(1)
        attributes, before = self._attributes, self._outline or self._note_outline()
        if self._hidden:
            attributes.update(self._hidden)
        try:
            results = run(packet)
        except Overtime:
            before.put_back(attributes)  # a cache may be half filled
            self.forget()
            raise
        finally:
            if self._to_hide:
                self._hide()
        if len(packet) <= SMALL:
            self._recent.append(packet)
        held, containers, sizes = before
        try:
            if attributes == held and [*map(len, containers)] == sizes:
                return results
        except Exception:  # two arrays cannot be compared like this
            pass
        if attributes is not self._attributes:  # a check has replaced the object by one with the old state
            return results
        self._outline = None
        if not self._changed(before):
            return results
        before.put_back(attributes)
        checks = self._checks
        self._set_checks(dict.fromkeys(checks, len(packet)))  # more than it has calls
        try:
            return run(packet)
        finally:
            self._set_checks(checks)

    def _hide(self) -> None:
        for name in self._to_hide & self._attributes.keys():
            self._hidden[name] = self._attributes.pop(name)

    def _changed(self, before: Outline) -> list[str]:
        """Return the changed attributes (`Outline.changed`) without those that are no part of the state."""
        changed = [name for name in before.changed(self._attributes) if name not in self._transient]
        if changed and keeps_its_state_itself(type(self._object)):
            state = object_state(self._object)
            saved = state if isinstance(state, dict) else {}
            self._transient.update(n for n in changed if n not in saved and self._attributes.get(n, self) is not state)
        return [name for name in changed if name not in self._transient]

    # --- one call -----------------------------------------------------------------------------------------------------

    def _checked(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Run a query, and undo what it has changed."""
        self._hide()
        before = outline(self._attributes)
        copy = self._copy(before, SMALL if name not in self.named else MORE * SMALL)
        try:
            result = self._call(getattr(self._object, name), *args, **kwargs)
            if copy is None and type(result) not in PLAIN and self._changed(before):
                return cloudpickle.loads(cloudpickle.dumps(result))  # it may be a part of what is restored now
            return result
        except Overtime:
            before.put_back(self._attributes)
            raise
        finally:
            self._hide()
            if changed := self._undo(before, copy):
                self._blame(name, changed)
            if self._checks[name]:
                self._set_checks({**self._checks, name: self._checks[name] - 1})

    def _copy(self, before: Outline, limit: int) -> bytes | None:
        """Return the pickled state, or None when that takes more than ``limit`` bytes."""
        if sum(before.sizes) > FEW * limit // SMALL:
            return None
        stream = _Limited(limit)
        try:
            cloudpickle.dump(object_state(self._object), stream)
        except Exception:  # it is too large, or cannot be pickled
            return None
        return stream.getvalue()

    def _undo(self, before: Outline, copy: bytes | None) -> list[str]:
        """Restore the object, from a ``copy`` of its state if there is one; return which attributes had changed."""
        changed = self._changed(before)
        if copy is None:
            if changed:
                before.put_back(self._attributes)
        elif changed or self._copy(before, 2 * len(copy) + SMALL) != copy:
            old = cloudpickle.loads(copy)
            changed = _differing(_digests(old), _digests(object_state(self._object)))
            if changed:
                self._replace(old)
        return changed

    def _blame(self, query: str, changed: list[str]) -> None:
        """Warn once that ``query`` changes the object, and check each of its calls from now on."""
        if query not in self.named:
            self.named[query] = ", ".join(changed[:MAX_NAMES])
            self._set_checks(self._checks)
            log.warning("%s", self._warning_about(query))

    def _warning_about(self, query: str) -> str:
        return (
            f"the query {query} of {type(self._object).__name__} changes the object ({self.named[query]}). A query "
            "runs on one node only, so its changes have to be undone, which takes time at each call. Mark it with "
            "@rayraft.command, or let it only read: defaultdict[key] adds a missing key, defaultdict.get(key) does not"
        )

    # --- states that differ -------------------------------------------------------------------------------------------

    def find_culprits(self) -> bytes:
        """Return which of the newest queries change the object, for `distrust`.

        Call this in a copy of the process, after the state was replaced by a right one: a large object is not restored.
        """
        copy = self._copy(outline(self._attributes), MORE * SMALL)
        try:
            return msgspec.msgpack.encode(self.changed_by(self._recent))
        finally:
            if copy is not None:
                self._replace(cloudpickle.loads(copy))

    def distrust(self, culprits: bytes) -> str:
        """Check each call of the queries that `find_culprits` found; return the warning about them, if any."""
        queries = msgspec.msgpack.decode(culprits, type=dict[str, list[str]])
        for query, changed in queries.items():
            self._blame(query, changed)
        return "; ".join(map(self._warning_about, queries))

    def changed_by(self, packets: Iterable[bytes]) -> dict[str, list[str]]:
        """Run queries, and return which of them change the object, and which attributes. The changes stay."""
        found: dict[str, list[str]] = {}
        self._note_outline()
        state = _digests(object_state(self._object))
        for name, calls in self._calls_in(packets).items():
            for call in calls:
                with suppress(BaseException):  # whatever a user's method raises
                    getattr(self._object, name)(*call.args, **call.kwargs)
            self._hide()
            now = _digests(object_state(self._object))
            if changed := _differing(state, now):
                found[name], state = changed[:MAX_NAMES], now
        return found

    def _calls_in(self, packets: Iterable[bytes]) -> dict[str, list[Call]]:
        found: dict[str, list[Call]] = {name: [] for name in self._checks}
        for item in (item for packet in packets for item in decode_calls(packet)):
            with suppress(Exception):  # it is malformed, or no query of the class
                call = open_call(item, self._names)
                found[call.method].append(call)
        return found


class _Limited(io.BytesIO):
    def __init__(self, limit: int) -> None:
        super().__init__()
        self._limit = limit

    def write(self, data: Any) -> int:
        if self.tell() + len(data) > self._limit:
            raise ValueError("more bytes than the limit allows")
        return super().write(data)


def _digests(state: Any) -> dict[str, bytes]:
    """Return a hash of each attribute in a state."""
    attributes = attributes_in(state)
    parts = {"its state": state} if attributes is None else attributes
    return {str(name): digest_of(value) for name, value in parts.items()}


def _differing(before: dict[str, bytes], after: dict[str, bytes]) -> list[str]:
    return [name for name in {**before, **after} if before.get(name) != after.get(name)]
