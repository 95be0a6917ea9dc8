"""Identifies a workflow's calls, so that a replay recognizes each one and detects any mismatch."""

import sys
import weakref
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from enum import Enum
from functools import partial
from hashlib import blake2b
from itertools import chain
from operator import length_hint
from pathlib import PurePath
from reprlib import Repr
from types import CellType, FrameType
from typing import Any, Final, NamedTuple

from rayraft.client.handle import Handle
from rayraft.machine.hashing.content import ContentTracker, content_of
from rayraft.machine.hashing.digest import DIGEST_HOOK, digest_of
from rayraft.machine.hashing.enums import enum_by_name
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.util.plain_trees import plain_bytes, plain_tree
from rayraft.workflows.engine.results import StepResult
from rayraft.workflows.engine.runtime import workflow_runtime
from rayraft.workflows.formats.path_hashes import path_by_parts
from rayraft.workflows.values.attributes import attributes_of, has_own_attributes

Convert = Callable[[Any], Any]  # returns what to hash in place of an object
HASH_BYTES: Final = 8
# Stored hashes depend on these limits. A larger argument is hashed piece by piece, which needs no copy of it.
_MAX_TREE_ITEMS, _MAX_TREE_LENGTH = 2_000_000, 64 << 20


def _convert_in_turn(converters: tuple[Convert, ...], value: Any) -> Any:
    for convert in converters:
        value = convert(value)
    return value


# How a stored hash may have enum members and paths, whose pickles depend on the version of Python.
OLDER_FORMS: Final[tuple[Convert, ...]] = tuple(
    partial(_convert_in_turn, (*pickled, *content))
    for pickled in ((enum_by_name,), (path_by_parts,), (enum_by_name, path_by_parts))
    for content in ((content_of,), ())
)


class FormTracker(ContentTracker):
    """Also records whether it has seen a value that has `OLDER_FORMS`."""

    has_older_forms = False

    def __call__(self, value: Any) -> Any:
        self.has_older_forms |= issubclass(type(value), (Enum, PurePath))
        return super().__call__(value)


class _ShortRepr(Repr):
    def repr_bytes(self, value: Any, level: int) -> str:
        """Cut out the middle first, because `Repr` would format all of it."""
        if type(value) in (bytes, bytearray) and len(value) > 2 * self.maxother:
            value = value[: self.maxother] + value[-self.maxother :]
        return self.repr_instance(value, level)

    repr_bytearray = repr_bytes


_repr = _ShortRepr(maxother=40, maxstring=40)


class CallHash(NamedTuple):
    hash: bytes
    hashed_arguments: list[Any]  # the arguments whose content is included in the hash


class Receiver(NamedTuple):
    """Identifies the object of a call. Histories from earlier versions hash arrays and frames as they are pickled."""

    by_content: str = ""
    as_pickled: str = ""
    older_forms: tuple[str, ...] = ()  # for each of `OLDER_FORMS`, if the object holds enum members or paths

    @classmethod
    def of(cls, identify: Callable[[Convert], str]) -> Receiver:
        by_content = identify(tracker := FormTracker())
        as_pickled = identify(_unchanged) if tracker.has_replaced else by_content
        return cls(by_content, as_pickled, tuple(map(identify, OLDER_FORMS)) if tracker.has_older_forms else ())


NO_RECEIVER: Final = Receiver()


def _unchanged(value: Any) -> Any:
    return value


def format_call(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
    shown = [*map(_short_repr, args), *[f"{key}={_short_repr(value)}" for key, value in kwargs.items()]]
    return f"{name}({', '.join(shown)})"


def _short_repr(value: Any) -> str:
    if type(value) is int:
        return repr(value) if value.bit_length() < 128 else f"<{value.bit_length()} bits>"
    return repr(value) if type(value) is str and len(value) < 30 else _repr.repr(display_value(value))


def call_hash(
    name: str,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    visit: Callable[[Any], None] = lambda value: None,
    convert: Convert = _unchanged,
    *,
    plain_trees: bool = False,
) -> CallHash:
    """Return a hash that is equal for equal calls in every process. ``visit`` sees each object in the arguments.

    Process-local arguments, such as connections, are ignored. ``plain_trees`` selects another, faster hash for
    arguments that consist of built-in values.
    """
    if not kwargs and PLAIN_TYPES.issuperset(map(type, args)):
        return CallHash(blake2b(plain_bytes((name, args)), digest_size=HASH_BYTES).digest(), [])

    def stand_in(value: Any) -> Any:
        visit(value)
        if isinstance(value, StepResult):
            value.mark_awaited()
        return convert(stable_value(value))

    parts, covered = list[Any](), list[Any]()
    for value in (*args, *kwargs.values()):
        try:
            if type(value) in PLAIN_TYPES:
                parts.append(value)
            elif plain_trees and _fits_plain_bytes(value):
                parts.append(blake2b(plain_bytes(value)).digest())
            else:
                parts.append(digest_of(value, stand_in))
            covered.append(value)
        except Exception:
            parts.append(None)
    return CallHash(digest_of((name, parts, [*kwargs]))[:HASH_BYTES], covered)


def _fits_plain_bytes(value: Any) -> bool:
    """Return whether a value is a plain tree whose encoding, which repeats shared strings, is of moderate size."""
    tree = plain_tree(value, _MAX_TREE_ITEMS)
    if tree is None:
        return False
    items = chain.from_iterable(each.values() if type(each) is dict else each for each in tree.containers)
    return sum(map(length_hint, items)) <= _MAX_TREE_LENGTH


def thread_hash(arguments: list[Any], function: Any) -> bytes:
    """Hash a thread's closure variables and picklable state, to tell apart threads with the same first call."""
    digests = []
    for value in (*arguments, *(getattr(function, "__closure__", None) or ())):
        with suppress(Exception):
            content = value.cell_contents if type(value) is CellType else value
            if type(content) in PLAIN_TYPES or has_own_attributes(type(content)):
                digests.append(digest_of(content, stable_self_state))
    return digest_of(digests)[:HASH_BYTES]


def stable_value(value: Any) -> Any:
    """Return the value that represents an object in hashes. It is the same in every execution."""
    if isinstance(value, StepResult):
        return "step", value.key
    if type(value) is Handle:
        return "handle", value.name
    if isinstance(value, workflow_runtime.backend.reference_types):
        return type(value).__name__
    masked = sys.modules.get("numpy.ma")
    if masked is not None and isinstance(value, masked.MaskedArray):  # masked data is garbage; reading sets fill_value
        return "masked", masked.filled(value, 0), masked.getmaskarray(value)
    return value


def stable_content(value: Any) -> Any:
    """Like `stable_value`, but for comparisons whose hashes are not stored."""
    return content_of(stable_value(value))


def stable_self_state(value: Any, convert: Convert = _unchanged) -> Any:
    """Like `stable_value`, but for a step's ``self``, which is hashed by its data without connections and locks."""
    if (other := stable_value(value)) is not value:
        return other
    if hasattr(type(value), DIGEST_HOOK) and has_own_attributes(type(value)):
        return value
    if has_own_attributes(type(value)) and not isinstance(value, (dict, list, tuple, int, float, str, bytes)):
        fields = [(name, _digest_or_none(each, convert)) for name, each in attributes_of(value).items()]
        return type(value).__qualname__, sorted(field for field in fields if field[1] is not None)
    return _digest_or_none(value, convert)


def _digest_or_none(value: Any, convert: Convert) -> Any:
    if type(value) in PLAIN_TYPES or type(value) in (list, tuple, dict, set) or has_own_attributes(type(value)):
        return value
    with suppress(Exception):
        return digest_of(value, lambda each: convert(stable_value(each)))
    return None


class ImplicitStepInputs:
    """What the steps of one execution depend on besides their arguments: ``self`` and closure variables."""

    def __init__(self) -> None:
        self._run_arguments: dict[int, tuple[Any, str]] = {}  # the objects passed to the run, with their names
        self._self_identities: dict[int, tuple[weakref.ref[Any], Receiver]] = {}
        self.workflow_closure_cells: set[int] = set()
        # The watches of the async steps in flight. Their objects are counted only when another step overlaps.
        self._uncounted: dict[Any, bool] = {}
        self._counted: dict[Any, set[int]] = {}
        self._in_flight: Counter[int] = Counter()  # the number of async steps using each object, by id
        self._mutation_trackers: dict[Any, None] = {}  # the watches of inline steps that are running in any thread

    def register_run_arguments(self, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.workflow_closure_cells = {*map(id, getattr(function, "__closure__", None) or ())}
        for name, root in (("self", getattr(function, "__self__", None)), *enumerate(args), *kwargs.items()):
            if type(root) not in PLAIN_TYPES:
                parts = attributes_of(root) if has_own_attributes(type(root)) else {}
                for part, value in (("", root), *parts.items()):
                    self._run_arguments.setdefault(id(value), (value, f"{name}.{part}"))

    def identify_self(self, owner: Any, caller: FrameType) -> Receiver:
        """Identify a step's ``self``: by name if it is a global or a run argument, otherwise by its initial state."""
        if id(owner) in self._run_arguments:
            return Receiver.of(lambda _: f"@{self._run_arguments[id(owner)][1]}")
        if (known := self._self_identities.get(id(owner))) is not None and known[0]() is owner:
            return known[1]
        name = next((name for name in caller.f_code.co_names if caller.f_globals.get(name) is owner), "")
        try:
            identity = Receiver.of(
                lambda convert: f"@{name or digest_of(owner, partial(stable_self_state, convert=convert)).hex()}"
            )
        except Exception:
            identity = Receiver.of(lambda _: f"@{type(owner).__qualname__}")
        with suppress(TypeError):
            self._self_identities[id(owner)] = weakref.ref(owner), identity
        return identity

    def captured_by(self, step: Any) -> list[Any]:
        """Return a step's ``self`` and the workflow variables that the step captures."""
        cells = getattr(step.function, "__closure__", None) if step.is_local else None
        return [step.owner, *(cell for cell in cells or () if id(cell) not in self.workflow_closure_cells)]

    def is_shared(self, watch: Any) -> bool:
        """Return whether an async step in flight uses any of the same objects."""
        for other in [*self._uncounted]:
            if self._uncounted.pop(other, False):
                self._counted[other] = ids = other.object_ids
                self._in_flight.update(ids)
        return bool(self._in_flight) and not self._in_flight.keys().isdisjoint(watch.object_ids)

    @contextmanager
    def track_shared_objects(self, watch: Any) -> Generator[None]:
        """Track the objects of an async step until its outcome is delivered."""
        if watch is not None:
            self._uncounted[watch] = True
        try:
            yield
        finally:
            self._uncounted.pop(watch, None)
            for node in self._counted.pop(watch, ()):
                self._in_flight[node] -= 1
                if not self._in_flight[node]:
                    del self._in_flight[node]

    @contextmanager
    def link_mutation_tracker(self, watch: Any) -> Generator[None]:
        """Link a step's `ArgumentMutationTracker` to those of concurrent steps, which may mutate the same objects."""
        self._mutation_trackers[watch] = None
        for other in [*self._mutation_trackers]:
            if other is not watch:
                other.concurrent_trackers.append(watch)
                watch.concurrent_trackers.append(other)
        try:
            yield
        finally:
            self._mutation_trackers.pop(watch, None)


def display_value(argument: Any) -> Any:
    """Replace futures and references with what identifies them in every execution. Old step keys hash the result."""
    if type(argument) in PLAIN_TYPES:
        return argument
    if isinstance(argument, StepResult):
        return _Earlier(argument)
    references = workflow_runtime.backend.reference_types
    if type(argument) in (list, tuple) and argument and isinstance(argument[0], references):
        return [display_value(each) for each in argument]
    return type(argument).__name__ if isinstance(argument, references) else argument


class _Earlier:
    """An argument that is the result of another step."""

    __module__ = "rayraft.coordination.steps"  # part of stored hashes

    def __init__(self, result: StepResult) -> None:
        self._result = result

    def __reduce__(self) -> str:
        return self._result.key

    def __repr__(self) -> str:
        return self._result.call
