"""Keep queries from mutating the object: undo any change that a query makes, and refuse the call if it was a write.

A query runs on only one node, directly on the object, because a copy would cost more than most queries. Looking up a
missing key in a `collections.defaultdict` or filling a cache makes this replica diverge too. Undoing that loses
nothing, so such queries are served (`rayraft.machine.checks.cache_fills`).
"""

import io
from collections import deque
from collections.abc import Callable, Iterable, Set
from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import Any, BinaryIO, NamedTuple, cast

import msgspec

from rayraft.errors import BadCall
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.api.guards import GUARD_SUFFIX, bind_query, method_guards
from rayraft.machine.calls import Call, decode_calls, load_call
from rayraft.machine.checks.cache_fills import CacheTrial, may_be_cache, without_lookups
from rayraft.machine.checks.outline import ABSENT, CONTAINER_TYPES, Outline, Write
from rayraft.machine.checks.read_values import DISK_VALUE, ReadValues
from rayraft.machine.code.classes import LoadedClass
from rayraft.machine.code.layout import attributes_of, slots_of
from rayraft.machine.hashing.content import content_digest
from rayraft.machine.hashing.digest import DIGEST_HOOK
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.machine.pickling.fidelity.identity import Owner
from rayraft.machine.pickling.random_generators import RandomGenerator, find_generators
from rayraft.machine.pickling.recursion import dump
from rayraft.machine.pickling.state import (
    CONSUMABLE_TYPES,
    added_attributes,
    cached_property_names,
    has_custom_state,
    object_state,
    query_only_cached_properties,
    state_attributes,
)
from rayraft.machine.pickling.unpickling import loads_own_state

Method = Callable[..., Any]

SMALL_STATE_BYTES = 64 << 10  # pickled bytes that can be copied before and after a query in well under 1 ms
SMALL_STATE_ITEMS = 1_000  # the most items that such a state holds in all its containers
MUTATING_QUERY_SIZE_MULTIPLIER = 16  # multiplies `SMALL_STATE_BYTES` for a query that is known to mutate the object
# The objects and the items in an `Outline`.
PACKET_OUTLINE = 0, 200  # around each packet
CALL_OUTLINE = 50, SMALL_STATE_ITEMS  # around each call of a query that is known to mutate a large object
FULL_OUTLINE = 1_000, 50_000  # in a full check of a large object
WHOLE_OUTLINE = 1_000_000, 4_000_000  # of a small object, or in a forked child
INITIAL_FULLY_CHECKED_CALLS = 3  # initial calls of each query that get a full check
CHECK_INTERVAL_PACKETS = 1_000  # packets between further full checks of each query
CHECKS_AFTER_DIVERGENCE = 100  # calls of each query that get a full check after a divergence
MAX_REPORTED_ATTRIBUTES = 3  # attributes listed in a message
WHOLE_STATE = "its state"  # in a message, in place of attributes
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


class Baseline(NamedTuple):
    """The object before a checked call."""

    shallow: ShallowSnapshot
    outline: Outline
    copy: bytes | None  # the pickled state, if it is small


class Mutation(NamedTuple):
    attributes: list[str]
    is_write: bool


class QueryGuard:
    """Runs the queries of one object, undoes their side effects, and raises BadCall for those that write.

    1. The object's attributes are compared after each packet. If they changed, they are restored and the packet is
       rerun with every call checked, so no result reflects another query's side effects.
    2. While the state is small, the first calls of each query and occasional later ones get a full check: the whole
       state is compared, and restored if it differs. A query that has mutated the object is checked on every call,
       and one that has written is refused while the state is too large for a full check.
    3. Cached properties that commands read (all but `query_only_cached_properties`) are removed from the object after a
       query fills them, because commands must see the same state on every node. Later queries get the cached values
       back. Call `invalidate` before running commands.
    4. A query that draws from a random generator of the object finds it freshly seeded, and leaves it as it was. Other
       queries see the generator's true state.
    """

    def __init__(
        self,
        loaded: LoadedClass,
        methods: dict[str, Method],
        replace: Callable[[bytes], None],
        wrap: Callable[[str, Method], Method],
    ) -> None:
        """``methods`` maps names to queries. ``replace`` builds an object from a pickled state and calls `bind`.

        Each query runs through the result of ``wrap``, which gets its name.
        """
        self._wrap = wrap
        self.mutating_queries: dict[str, str] = {}  # query -> the attributes that it mutated
        self._writing_queries: set[str] = set()  # those of them that did more than fill a cache
        self._known_caches: set[tuple[str, str]] = set()  # (query, attribute), for each `CacheTrial` that has passed
        self._outline = Outline({}, *PACKET_OUTLINE)  # as old as the shallow snapshot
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
        if self._shallow_snapshot is not None:
            self._outline = Outline({}, *PACKET_OUTLINE)  # it would keep replaced values alive
        self._shallow_snapshot = self._all_generators = None
        if self._hidden_caches:
            self._hidden_caches.clear()

    def _capture_shallow_snapshot(self) -> ShallowSnapshot:
        if self._watched_generators or self._attribute_types != [*map(type, self._attributes.values())]:
            self._watch_generators()  # a command may have added or replaced one
        self._unfilled_caches = self._caches_read_by_commands - self._attributes.keys()
        self._shallow_snapshot = take_shallow_snapshot(self._attributes)
        self._outline = Outline(self._state_attributes(), *PACKET_OUTLINE)
        return self._shallow_snapshot

    def _state_attributes(self) -> dict[str, Any]:
        attributes = attributes_of(self._object)
        caches = self._query_only_caches | self._unfilled_caches
        return {name: value for name, value in attributes.items() if name not in caches}

    def _schedule_full_checks(self, checks: dict[str, int]) -> None:
        """Check the given number of upcoming calls of each query for mutations, using `_run_checked`."""
        self._remaining_checks = checks
        for name, count in checks.items():
            if count > 0 or name in self.mutating_queries:
                self._methods[name] = partial(self._run_checked, name)
            elif self._watched_generators or name in self._sampling_queries:
                self._methods[name] = partial(self._run_sampling, name, False)
            else:
                self._methods[name] = self._wrap(name, bind_query(self._object, name, self._guards))

    def check_upcoming_calls(self, calls: int) -> None:
        """Compare the whole state before and after each of the next ``calls`` calls of every query."""
        self._schedule_full_checks({name: max(calls, count) for name, count in self._remaining_checks.items()})

    def run_queries(self, run: Callable[[bytes], list[Any]], packet: bytes) -> list[Any]:
        """Return ``run(packet)`` for a packet of queries. ``run`` must dispatch through ``methods``."""
        known = len(self._sampling_queries)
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
        outline = self._outline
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
            if attributes == held and [*map(len, containers)] == sizes and not outline.changed():
                return results
        except Exception:  # arrays do not support this comparison
            pass
        if attributes is not self._attributes:  # a full check has already restored the object
            return results
        self._shallow_snapshot = None
        changed = self._changed_state_attributes(before, outline)
        if not changed:
            return results
        self._restore(before, outline)
        checks = self._remaining_checks
        self._schedule_full_checks(dict.fromkeys(checks, len(packet)))  # an upper bound on the number of calls
        if self._changed_state_attributes(before, outline):  # a rerun would not see the state that the first run saw
            self._methods.update({name: partial(self._refuse_after_write, name, changed) for name in checks})
            checks = dict.fromkeys(checks, CHECKS_AFTER_DIVERGENCE)
        try:
            return run(packet)
        finally:
            self._schedule_full_checks(checks)

    def _refuse_after_write(self, name: str, changed: list[str], /, *args: Any, **kwargs: Any) -> None:
        raise BadCall(self._refusal(f"{name}, or one that was sent with it,", _listed(changed)))

    def _restore(self, before: ShallowSnapshot, outline: Outline) -> None:
        outline.restore(self._query_only_caches)
        before.restore(self._attributes, self._replaced_by_getstate)

    def _hide_caches(self) -> None:
        for name in self._unfilled_caches & self._attributes.keys():
            self._hidden_caches[name] = self._attributes.pop(name)

    def _changed_state_attributes(self, before: ShallowSnapshot, outline: Outline) -> list[str]:
        """Return the attributes that are part of the state, and differ from ``before`` or ``outline``."""
        names = [*before.changed_attributes(self._attributes), *(each.attribute for each in outline.changed())]
        changed = [name for name in dict.fromkeys(names) if name not in self._query_only_caches]
        if changed and has_custom_state(type(self._object)):
            held = {name: each for name, each in self._attributes.items() if isinstance(each, CONSUMABLE_TYPES)}
            state = object_state(self._object)
            self._replaced_by_getstate.update(n for n, value in held.items() if self._attributes.get(n) is not value)
            self._query_only_caches |= self._replaced_by_getstate
            saved = {*(state if isinstance(state, dict) else ()), *added_attributes(self._object)}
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
            query = self._wrap(name, bind_query(self._object, name, self._guards))
            return query(*args, **kwargs)
        finally:
            for generator, state in zip(generators, saved_states, strict=True):
                if generator.save() != state:  # the query has drawn from it
                    generator.restore(state)
                    self._sampling_queries.add(name)

    # --- checking one call --------------------------------------------------------------------------------------------

    def _run_checked(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Run a query and undo its changes. Raise BadCall unless they only filled caches."""
        is_thorough = self._remaining_checks[name] > 0
        arguments = [*args, *kwargs.values()]
        baseline = self._take_baseline(name, is_thorough, arguments)
        if is_thorough:
            self._schedule_full_checks({**self._remaining_checks, name: self._remaining_checks[name] - 1})
        query = partial(self._run_sampling, name, is_thorough, *args, **kwargs)
        try:
            with ReadValues() as read_values:
                result = query()
            if read_values.were_written(arguments) and not name.endswith(GUARD_SUFFIX):
                self._flag_mutating_query(name, [DISK_VALUE], is_write=True)
                raise BadCall(self._refusal(name, DISK_VALUE))
        except BaseException:  # the caller gets this error, and so expects no effect
            if changed := self._find_changes(baseline):
                self._undo_mutations(baseline)
                self._flag_mutating_query(name, changed, is_write=False)
            raise
        changed = self._find_changes(baseline)
        if not changed:
            return result
        with suppress(Exception):  # such a result cannot be sent either
            result = deepcopy(result)  # it may alias state that is about to be restored
        declared_state = self._declared_digest()
        try:
            is_harmless = self._only_fills_caches(name, baseline, query, result, arguments)
        finally:
            is_explained = self._undo_mutations(baseline)
        is_declared_cache = declared_state is not None and declared_state == self._declared_digest()
        is_guard = name.endswith(GUARD_SUFFIX)  # its changes are undone in commands too
        is_write = not ((is_harmless and is_explained) or is_declared_cache or is_guard)
        self._flag_mutating_query(name, changed, is_write=is_write)
        if is_write:
            raise BadCall(self._refusal(name, _listed(changed)))
        return result

    def _take_baseline(self, name: str, is_thorough: bool, arguments: list[Any]) -> Baseline:
        """Record the object before a call. Raise BadCall if a query that has written could do so unnoticed."""
        self._hide_caches()
        shallow = take_shallow_snapshot(self._attributes)
        limit = SMALL_STATE_BYTES * (MUTATING_QUERY_SIZE_MULTIPLIER if name in self.mutating_queries else 1)
        is_plain = self._can_skip_getstate(shallow)
        copy = None if is_plain else self._pickle_state(shallow, limit)
        if copy is not None:
            return Baseline(shallow, Outline(self._state_attributes(), *WHOLE_OUTLINE, is_exhaustive=True), copy)
        if name in self._writing_queries and not is_plain:
            raise BadCall(self._refusal(name, self.mutating_queries[name]))
        limits = FULL_OUTLINE if is_thorough else CALL_OUTLINE
        keys = [argument for argument in arguments if type(argument) in PLAIN_TYPES]
        return Baseline(shallow, Outline(self._state_attributes(), *limits, keys=keys), None)

    def _declared_digest(self) -> bytes | None:
        """Return the digest of what the class has declared to be its state, if it has."""
        hook = getattr(type(self._object), DIGEST_HOOK, None)
        return None if hook is None else content_digest(hook(self._object))

    def _only_fills_caches(
        self, name: str, baseline: Baseline, query: Method, result: Any, arguments: list[Any]
    ) -> bool:
        def run_again() -> Any:
            try:
                return query()
            finally:
                self._hide_caches()

        try:
            writes = self._writes_besides_lookups(baseline)
            if writes is None:
                return False
            if not writes:
                return True
            if not may_be_cache(writes, arguments):
                return False
            caches = {(name, write.attribute) for write in writes}
            if caches <= self._known_caches or CacheTrial(run_again, result, writes, arguments).is_cache():
                self._known_caches |= caches
                return True
        except Exception:  # a default factory or a hook of the user's has failed
            pass
        return False

    def _writes_besides_lookups(self, baseline: Baseline) -> list[Write] | None:
        """Return the assignments since ``baseline``, or None if there is another kind of change."""
        changed = self._changed_state_attributes(baseline.shallow, baseline.outline)
        writes = baseline.outline.writes(changed)
        if writes is None:
            return None
        for name in changed:
            old = baseline.shallow.attributes.get(name, ABSENT)
            new = self._attributes.get(name, ABSENT)
            if new is not old:
                if new is ABSENT:
                    return None
                writes.append(Write(name, self._attributes, name, old, new))
        return [*without_lookups(writes)]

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

    def _find_changes(self, baseline: Baseline) -> list[str]:
        """Return the attributes of the state that have changed."""
        self._hide_caches()
        shallow, outline, copy = baseline
        changed = self._changed_state_attributes(shallow, outline)
        if copy is None:
            return changed
        pickled = self._pickle_state(shallow, 2 * MUTATING_QUERY_SIZE_MULTIPLIER * SMALL_STATE_BYTES)
        if pickled == copy:
            return []
        if pickled is None:  # it has grown, or has gained something like a connection
            return changed or [WHOLE_STATE]
        return _changed_keys(self._digests_of(copy), self._digests_of(pickled))

    def _digests_of(self, pickled_state: bytes) -> dict[str, bytes]:
        """Return the `attribute_digests` of a pickle, including those that a `KeyValue` subclass has added."""
        owner = Owner(type(self._object))
        state = owner.load(loads_own_state, pickled_state)
        if owner.referenced is not None:  # the state refers to the object, which must be complete to be hashed
            owner.build(state)
        return attribute_digests(state) | attribute_digests(owner.added)

    def _undo_mutations(self, baseline: Baseline) -> bool:
        """Restore the object. Return whether the outline had all the changes."""
        shallow, outline, copy = baseline
        # The outline may have put back a part of something that is not state, such as a connection.
        is_uncertain = any(each.attribute in outline.uncertain_attributes for each in outline.changed())
        self._restore(shallow, outline)
        is_restored = not self._find_changes(baseline)
        if copy is not None and (is_uncertain or not is_restored):
            self._replace_object(copy)
        return is_restored

    def _flag_mutating_query(self, query: str, changed: list[str], *, is_write: bool) -> None:
        """Check all future calls of ``query``."""
        is_new = query not in self.mutating_queries
        if is_new or is_write:
            self.mutating_queries[query] = _listed(changed)
        if is_write:
            self._writing_queries.add(query)
        if is_new:
            self._schedule_full_checks(self._remaining_checks)

    def _refusal(self, query: str, attributes: str) -> str:
        return (
            f"the query {query} of {type(self._object).__name__} changes the object ({attributes}). A query runs on "
            "only one node, so its changes cannot be kept. Mark it with @rayraft.command, or make it read-only. If it "
            "changes only a cache, leave that attribute out in __getstate__ and create it in __setstate__"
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
            return msgspec.msgpack.encode(self._search_packets(self._recent_packets))
        finally:
            if copy is not None:
                self._replace_object(copy)

    def flag_mutating_queries(self, encoded: bytes) -> str:
        """Check all future calls of the queries from `find_mutating_queries`. Return what they did, if anything."""
        queries = msgspec.msgpack.decode(encoded, type=dict[str, Mutation])
        for query, mutation in queries.items():
            self._flag_mutating_query(query, mutation.attributes, is_write=mutation.is_write)
        return "; ".join(self._refusal(query, self.mutating_queries[query]) for query in queries)

    def mutations_by_query(self, packets: Iterable[bytes]) -> dict[str, list[str]]:
        """Run queries and return the attributes that each one mutates. The changes are not undone."""
        return {query: mutation.attributes for query, mutation in self._search_packets(packets).items()}

    def _search_packets(self, packets: Iterable[bytes]) -> dict[str, Mutation]:
        """Run queries and return their mutations. A cache counts as a write, since the usual checks have missed it."""
        mutations: dict[str, Mutation] = {}
        self._capture_shallow_snapshot()
        state = attribute_digests(object_state(self._object))
        for name, calls in self._decode_packet_calls(packets).items():
            if not calls:
                continue
            outline = Outline(self._state_attributes(), *WHOLE_OUTLINE)
            baseline = Baseline(take_shallow_snapshot(self._attributes), outline, None)
            for call in calls:
                with suppress(BaseException):  # a user's method may raise anything
                    self._run_sampling(name, True, *call.args, **call.kwargs)
            self._hide_caches()
            now = attribute_digests(object_state(self._object))
            if changed := _changed_keys(state, now):
                is_lookup = bool(outline.changed()) and self._writes_besides_lookups(baseline) == []
                is_write = not (is_lookup or name.endswith(GUARD_SUFFIX))
                mutations[name] = Mutation(changed[:MAX_REPORTED_ATTRIBUTES], is_write)
                state = now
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
    parts = {WHOLE_STATE: state} if attributes is None else attributes
    return {str(name): content_digest(value) for name, value in parts.items()}


def _listed(attributes: list[str]) -> str:
    return ", ".join(attributes[:MAX_REPORTED_ATTRIBUTES])


def _changed_keys(before: dict[str, bytes], after: dict[str, bytes]) -> list[str]:
    return [name for name in {**before, **after} if before.get(name) != after.get(name)]
