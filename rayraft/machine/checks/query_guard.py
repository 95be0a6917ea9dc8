"""Keep queries from mutating the object: undo any change that a query makes, and report the query.

A query runs on only one node, directly on the object, because a copy would cost more than most queries. Looking up a
missing key in a `collections.defaultdict` creates the key, which makes this replica diverge. Such queries are common
and look correct, so they are served rather than rejected, with a warning for the caller.
"""

from __future__ import annotations

import io
import logging
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Set
from contextlib import suppress
from functools import partial
from typing import Any, BinaryIO, NamedTuple, cast

import cloudpickle
import msgspec

from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.api.guards import GUARD_SUFFIX, bind_query, method_guards
from rayraft.machine.calls import Call, decode_calls, load_call
from rayraft.machine.code.classes import LoadedClass
from rayraft.machine.code.layout import slots_of
from rayraft.machine.hashing.content import content_digest
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.machine.pickling.random_generators import RandomGenerator, find_generators
from rayraft.machine.pickling.recursion import dump
from rayraft.machine.pickling.state import (
    CONSUMABLE_TYPES,
    cached_property_names,
    has_custom_state,
    object_state,
    query_only_cached_properties,
    state_attributes,
)
from rayraft.machine.pickling.unpickling import loads_own_state

log = logging.getLogger("rayraft")
Method = Callable[..., Any]

CONTAINER_TYPES = frozenset({dict, list, set, bytearray, defaultdict, OrderedDict, Counter, deque})
SMALL_STATE_BYTES = 64 << 10  # pickled bytes that can be copied before and after a query in well under 1 ms
SMALL_STATE_ITEMS = 1_000  # the most items that such a state holds in all its containers
MUTATING_QUERY_SIZE_MULTIPLIER = 16  # multiplies `SMALL_STATE_BYTES` for a query that is known to mutate the object
INITIAL_FULLY_CHECKED_CALLS = 3  # initial calls of each query that get a full check
CHECK_INTERVAL_PACKETS = 1_000  # packets between further full checks of each query
CHECKS_AFTER_DIVERGENCE = 100  # calls of each query that get a full check after a divergence
MAX_REPORTED_ATTRIBUTES = 3  # attributes listed in a message
MAX_WATCHED_GENERATORS = 4  # the nearest random generators, which are compared around every call of every query
QUICK_SEARCH_OBJECTS = 200  # the size of the search for those generators
MAX_RECENT_PACKETS = 16  # query packets to remember, each of at most `SMALL_STATE_BYTES`


class ShallowSnapshot(NamedTuple):
    """A cheap, shallow view of an object: its attributes and the sizes of those that are containers."""

    attributes: dict[str, Any]
    containers: list[Any]
    sizes: list[int]

    def changed_attributes(self, attributes: dict[str, Any]) -> list[str]:
        """Return the names of the attributes that were added, removed, replaced or resized."""
        held = self.attributes
        grown = {id(item) for item, size in zip(self.containers, self.sizes, strict=True) if len(item) != size}
        names = [name for name, value in held.items() if attributes.get(name, self) is not value or id(value) in grown]
        return names + [name for name in attributes if name not in held]

    def restore(self, attributes: dict[str, Any], exempt: Set[str] = frozenset()) -> None:
        """Restore the attributes and drop the newest items of grown containers. Other changes inside them remain."""
        restored = self.attributes | {name: attributes[name] for name in attributes.keys() & exempt}
        attributes.clear()
        attributes.update(restored)
        for container, size in zip(self.containers, self.sizes, strict=True):
            if isinstance(container, dict):
                while len(container) > size:
                    container.popitem()
            elif isinstance(container, (list, bytearray)):
                del container[size:]


def take_shallow_snapshot(attributes: dict[str, Any]) -> ShallowSnapshot:
    containers = [value for value in attributes.values() if type(value) in CONTAINER_TYPES]
    return ShallowSnapshot(attributes.copy(), containers, [*map(len, containers)])


class QueryGuard:
    """Runs the queries of one object and undoes their side effects.

    1. The object's outline is compared after each packet. If it changed, it is restored and the packet is rerun with
       every call checked, so no result reflects another query's side effects.
    2. While the state is small, the first calls of each query and occasional later ones get a full check: the whole
       state is compared, and restored if it differs. A query that has mutated the object is checked on every call.
    3. Cached properties that commands read (all but `query_only_cached_properties`) are removed from the object after a
       query fills them, because commands must see the same state on every node. Later queries get the cached values
       back. Call `invalidate` before running commands.
    4. A query that draws from a random generator of the object finds it freshly seeded, and leaves it as it was. Other
       queries see the generator's true state.
    """

    def __init__(self, loaded: LoadedClass, methods: dict[str, Method], replace: Callable[[bytes], None]) -> None:
        """``methods`` maps names to queries. ``replace`` builds an object from a pickled state and calls `bind`."""
        self.mutating_queries: dict[str, str] = {}  # query -> the attributes that it mutated
        self.warnings: dict[str, str] = {}  # by query, for the caller of the last packet
        self._sampling_queries: set[str] = set()  # those that have drawn from a generator
        self._watched_generators: list[RandomGenerator] = []
        self._all_generators: list[RandomGenerator] | None = None  # found on demand
        self._attribute_types: list[type] = []  # at the last search
        self._methods = methods
        self._replace_object = replace
        self._shipped_classes = loaded.names
        self._object: Any = None
        self._attributes: dict[str, Any] = {}
        self._shallow_snapshot: ShallowSnapshot | None = None  # current, unless a query has mutated the object
        # Attributes outside the state: caches, and anything that `__getstate__` omits, such as connections.
        self._query_only_caches = {*query_only_cached_properties(loaded.cls)}
        self._replaced_by_getstate: set[str] = set()  # their old values may be consumed, like a drained queue
        # Cached properties that commands read.
        self._caches_read_by_commands = cached_property_names(loaded.cls) - self._query_only_caches
        self._unfilled_caches: Set[str] = set()  # the shared caches that no command has filled
        self._hidden_caches: dict[str, Any] = {}  # their values, filled by queries since the last command
        self._guards = method_guards(loaded.cls, marks := marked_methods(loaded.cls))
        queries = [name for name, mark in marks.items() if not mark.is_command]
        queries += [name + GUARD_SUFFIX for name in self._guards]
        # The number of remaining full checks per query.
        self._remaining_checks = dict.fromkeys(queries, INITIAL_FULLY_CHECKED_CALLS)
        self._packet_count = 0
        self._recent_packets: deque[bytes] = deque(maxlen=MAX_RECENT_PACKETS)

    def bind(self, obj: Any) -> None:
        """Run subsequent queries on ``obj``."""
        self._object, self._attributes = obj, getattr(obj, "__dict__", {})
        self.invalidate()
        self._watch_generators()

    def invalidate(self) -> None:
        """Discard the saved view of the object and the values cached by queries, because commands are about to run."""
        self._shallow_snapshot = self._all_generators = None
        if self._hidden_caches:
            self._hidden_caches.clear()

    def _capture_shallow_snapshot(self) -> ShallowSnapshot:
        if self._watched_generators or self._attribute_types != [*map(type, self._attributes.values())]:
            self._watch_generators()  # a command may have added or replaced one
        self._unfilled_caches = self._caches_read_by_commands - self._attributes.keys()
        self._shallow_snapshot = take_shallow_snapshot(self._attributes)
        return self._shallow_snapshot

    def _schedule_full_checks(self, checks: dict[str, int]) -> None:
        """Check the given number of upcoming calls of each query for mutations, using `_run_checked`."""
        self._remaining_checks = checks
        for name, count in checks.items():
            if count > 0 or name in self.mutating_queries:
                self._methods[name] = partial(self._run_checked, name)
            elif self._watched_generators or name in self._sampling_queries:
                self._methods[name] = partial(self._run_sampling, name, False)
            else:
                self._methods[name] = bind_query(self._object, name, self._guards)

    def check_upcoming_calls(self, calls: int) -> None:
        """Compare the whole state before and after each of the next ``calls`` calls of every query."""
        self._schedule_full_checks({name: max(calls, count) for name, count in self._remaining_checks.items()})

    def run_queries(self, run: Callable[[bytes], list[Any]], packet: bytes) -> list[Any]:
        """Return ``run(packet)`` for a packet of queries. ``run`` must dispatch through ``methods``."""
        self.warnings, known = {}, len(self._sampling_queries)
        results = self._run_and_undo(run, packet)
        if len(self._sampling_queries) == known:
            return results
        self._schedule_full_checks(self._remaining_checks)
        return self._run_and_undo(run, packet)  # every node and forked child would repeat that first draw

    def _run_and_undo(self, run: Callable[[bytes], list[Any]], packet: bytes) -> list[Any]:
        self._packet_count += 1
        if self._packet_count % CHECK_INTERVAL_PACKETS == 0:
            self.check_upcoming_calls(1)
        attributes, before = self._attributes, self._shallow_snapshot or self._capture_shallow_snapshot()
        if self._hidden_caches:
            attributes.update(self._hidden_caches)
        try:
            results = run(packet)
        finally:
            if self._unfilled_caches:
                self._hide_caches()
        if len(packet) <= SMALL_STATE_BYTES:
            self._recent_packets.append(packet)
        held, containers, sizes = before
        try:
            if attributes == held and [*map(len, containers)] == sizes:
                return results
        except Exception:  # arrays do not support this comparison
            pass
        if attributes is not self._attributes:  # a full check has already restored the object
            return results
        self._shallow_snapshot = None
        if not self._changed_state_attributes(before):
            return results
        before.restore(attributes, self._replaced_by_getstate)
        checks = self._remaining_checks
        self._schedule_full_checks(dict.fromkeys(checks, len(packet)))  # an upper bound on the number of calls
        try:
            return run(packet)
        finally:
            self._schedule_full_checks(checks)

    def _hide_caches(self) -> None:
        for name in self._unfilled_caches & self._attributes.keys():
            self._hidden_caches[name] = self._attributes.pop(name)

    def _changed_state_attributes(self, before: ShallowSnapshot) -> list[str]:
        """Return the changed attributes (`ShallowSnapshot.changed_attributes`) that are part of the state."""
        changed = [name for name in before.changed_attributes(self._attributes) if name not in self._query_only_caches]
        if changed and has_custom_state(type(self._object)):
            held = {name: each for name, each in self._attributes.items() if isinstance(each, CONSUMABLE_TYPES)}
            state = object_state(self._object)
            self._replaced_by_getstate.update(n for n, value in held.items() if self._attributes.get(n) is not value)
            self._query_only_caches |= self._replaced_by_getstate
            saved = state if isinstance(state, dict) else {}
            self._query_only_caches.update(
                n for n in changed if n not in saved and self._attributes.get(n, self) is not state
            )
        return [name for name in changed if name not in self._query_only_caches]

    # --- random generators --------------------------------------------------------------------------------------------

    def _watch_generators(self) -> None:
        self._attribute_types = [*map(type, self._attributes.values())]
        roots = [*self._attributes.values(), self._object]
        self._watched_generators = find_generators(roots, QUICK_SEARCH_OBJECTS)[:MAX_WATCHED_GENERATORS]
        self._schedule_full_checks(self._remaining_checks)

    def _run_sampling(self, name: str, is_thorough: bool, /, *args: Any, **kwargs: Any) -> Any:
        """Run a query that may draw random numbers, and restore the state's generators afterward.

        A query that is known to draw gets reseeded generators, or it would return the same numbers on every call.
        """
        is_known_to_draw = name in self._sampling_queries
        if is_thorough or is_known_to_draw:
            if self._all_generators is None:
                self._all_generators = find_generators([*self._attributes.values(), self._object])
            generators = self._all_generators
        else:
            generators = self._watched_generators
        saved_states = [generator.save() for generator in generators]
        try:
            if is_known_to_draw:
                for generator in generators:
                    generator.reseed()
            query = bind_query(self._object, name, self._guards)
            return query(*args, **kwargs)
        finally:
            for generator, state in zip(generators, saved_states, strict=True):
                if generator.save() != state:  # the query has drawn from it
                    generator.restore(state)
                    self._sampling_queries.add(name)

    # --- checking one call --------------------------------------------------------------------------------------------

    def _run_checked(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Run a query and undo its changes."""
        self._hide_caches()
        before = take_shallow_snapshot(self._attributes)
        limit = SMALL_STATE_BYTES * (MUTATING_QUERY_SIZE_MULTIPLIER if name in self.mutating_queries else 1)
        copy = None if self._can_skip_getstate(before) else self._pickle_state(before, limit)
        try:
            result = self._run_sampling(name, self._remaining_checks[name] > 0, *args, **kwargs)
            if copy is None and type(result) not in PLAIN_TYPES and self._changed_state_attributes(before):
                # The result may alias state that is about to be restored.
                return cloudpickle.loads(cloudpickle.dumps(result))
            return result
        finally:
            self._hide_caches()
            if changed := self._undo_mutations(before, copy):
                self._flag_mutating_query(name, changed)
                self.warnings[name] = self._mutation_warning(name)
            if self._remaining_checks[name]:
                self._schedule_full_checks({**self._remaining_checks, name: self._remaining_checks[name] - 1})

    def _can_skip_getstate(self, before: ShallowSnapshot) -> bool:
        """Return whether ``before`` is a full copy of an object whose own ``__getstate__`` could delay the query."""
        cls: Any = type(self._object)
        has_only_a_dict = cls.__new__ is object.__new__ and not slots_of(cls)
        return has_custom_state(cls) and has_only_a_dict and {*map(type, before.attributes.values())} <= PLAIN_TYPES

    def _pickle_state(self, before: ShallowSnapshot, limit: int) -> bytes | None:
        """Return the pickled state, or None if it exceeds ``limit`` bytes."""
        if sum(before.sizes) > SMALL_STATE_ITEMS * limit // SMALL_STATE_BYTES:
            return None
        stream = _SizeLimitedBuffer(limit)
        try:
            dump(object_state(self._object), cast(BinaryIO, stream), [self._object], limit)
        except Exception:  # too large or unpicklable
            return None
        return stream.getvalue()

    def _undo_mutations(self, before: ShallowSnapshot, copy: bytes | None) -> list[str]:
        """Restore the object, from ``copy`` if available, and return the attributes that had changed."""
        changed = self._changed_state_attributes(before)
        if copy is None:
            if changed:
                before.restore(self._attributes, self._replaced_by_getstate)
        elif changed or self._pickle_state(before, 2 * len(copy) + SMALL_STATE_BYTES) != copy:
            old = loads_own_state(copy)
            changed = _changed_keys(attribute_digests(old), attribute_digests(object_state(self._object)))
            if changed:
                self._replace_object(copy)
        return changed

    def _flag_mutating_query(self, query: str, changed: list[str]) -> None:
        """Warn once that ``query`` mutates the object, and check all its future calls."""
        if query not in self.mutating_queries:
            self.mutating_queries[query] = ", ".join(changed[:MAX_REPORTED_ATTRIBUTES])
            self._schedule_full_checks(self._remaining_checks)
            log.warning("%s", self._mutation_warning(query))

    def _mutation_warning(self, query: str) -> str:
        return (
            f"the query {query} of {type(self._object).__name__} changes the object ({self.mutating_queries[query]}). "
            "A query runs on only one node, so its changes must be undone, which slows every call. The next call "
            "does not see them. Mark it with "
            "@rayraft.command, or make it read-only: defaultdict[key] adds a missing key, but defaultdict.get(key) "
            "does not"
        )

    # --- after a divergence -------------------------------------------------------------------------------------------

    def find_mutating_queries(self) -> bytes:
        """Return the recent queries that mutate the object, encoded for `flag_mutating_queries`.

        Call this in a forked child, after the state has been repaired, because a large object is not restored
        afterward.
        """
        copy = self._pickle_state(
            take_shallow_snapshot(self._attributes), MUTATING_QUERY_SIZE_MULTIPLIER * SMALL_STATE_BYTES
        )
        try:
            return msgspec.msgpack.encode(self.mutations_by_query(self._recent_packets))
        finally:
            if copy is not None:
                self._replace_object(copy)

    def flag_mutating_queries(self, encoded: bytes) -> str:
        """Check all future calls of the queries from `find_mutating_queries`. Return their warning, if any."""
        queries = msgspec.msgpack.decode(encoded, type=dict[str, list[str]])
        for query, changed in queries.items():
            self._flag_mutating_query(query, changed)
        return "; ".join(map(self._mutation_warning, queries))

    def mutations_by_query(self, packets: Iterable[bytes]) -> dict[str, list[str]]:
        """Run queries and return the attributes that each one mutates. The changes are not undone."""
        mutations: dict[str, list[str]] = {}
        self._capture_shallow_snapshot()
        state = attribute_digests(object_state(self._object))
        for name, calls in self._decode_packet_calls(packets).items():
            for call in calls:
                with suppress(BaseException):  # a user's method may raise anything
                    self._run_sampling(name, True, *call.args, **call.kwargs)
            self._hide_caches()
            now = attribute_digests(object_state(self._object))
            if changed := _changed_keys(state, now):
                mutations[name], state = changed[:MAX_REPORTED_ATTRIBUTES], now
        return mutations

    def _decode_packet_calls(self, packets: Iterable[bytes]) -> dict[str, list[Call]]:
        calls: dict[str, list[Call]] = {name: [] for name in self._remaining_checks}
        for item in (item for packet in packets for item in decode_calls(packet)):
            with suppress(Exception):  # malformed, or not a query of this class
                call = load_call(item, self._shipped_classes)
                calls[call.method].append(call)
        return calls


class _SizeLimitedBuffer(io.BytesIO):
    def __init__(self, limit: int) -> None:
        super().__init__()
        self._limit = limit

    def write(self, data: Any) -> int:
        if self.tell() + len(data) > self._limit:
            raise ValueError("size limit exceeded")
        return super().write(data)


def attribute_digests(state: Any) -> dict[str, bytes]:
    """Return a digest of each attribute in a state."""
    attributes = state_attributes(state)
    parts = {"its state": state} if attributes is None else attributes
    return {str(name): content_digest(value) for name, value in parts.items()}


def _changed_keys(before: dict[str, bytes], after: dict[str, bytes]) -> list[str]:
    return [name for name in {**before, **after} if before.get(name) != after.get(name)]
