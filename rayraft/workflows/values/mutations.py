"""Records how a step mutates its arguments, and reapplies those changes when its outcome is replayed."""

from __future__ import annotations

import asyncio
import inspect
import io
import operator
import sys
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from copy import deepcopy
from datetime import date, time, timedelta, tzinfo
from decimal import Decimal
from enum import Enum
from functools import partial
from itertools import compress
from pathlib import PurePath
from types import BuiltinFunctionType, CellType, FunctionType, GeneratorType, MethodType, ModuleType
from typing import Any, Final, NamedTuple, TypeAlias
from uuid import UUID

from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.workflows.engine.results import StepResult
from rayraft.workflows.engine.runtime import workflow_runtime
from rayraft.workflows.values.attributes import attributes_of, has_own_attributes
from rayraft.workflows.values.call_identity import stable_content
from rayraft.workflows.values.classes import Classes, ClassPickler
from rayraft.workflows.values.lists import Block, HashedArguments

InputPath: TypeAlias = tuple[Any, ...]  # the path from the step's inputs to an object
Patch: TypeAlias = tuple[Any, str, Any]  # the object, the kind of its content, and the change
ITEMS, PAIRS, MEMBERS, ATTRIBUTES, CELL, GENERATOR, OPAQUE = "items", "pairs", "set", "vars", "cell", "gen", "opaque"
EVENT = "event"
_IMMUTABLE_TYPES: Final = (
    *(type, ModuleType, Enum, frozenset, range, complex),
    *(date, time, timedelta, tzinfo, Decimal, UUID, PurePath),
)
_PATCHES_SEPARATOR: Final = "changes"  # separates the result from the patches, by identity
_MAX_BLOCK_SEARCHES: Final = 1000  # beyond this, walking the blocks is faster than searching them for each object


class UnreplayableMutation(Exception):
    """A step's changes to its arguments cannot be replayed."""


class _PlacedBlock(NamedTuple):
    """Items of a list among a step's inputs."""

    block: Block
    parent: int  # the ID of the list
    start: int
    is_hashed: bool


class ArgumentMutationTracker:
    """The mutable objects that a step can reach through its inputs, and their content before it runs.

    Containers and instances of user classes are traversed. Other objects are compared as a whole, and those that cannot
    be pickled, such as connections, are ignored. The items of a cached list are traversed only once they turn out to
    matter, from the snapshot in their `Block`.
    """

    def __init__(self, covered: list[Any], others: list[Any], outer_cells: set[int], *, snapshots: bool) -> None:
        """Start tracking a step's inputs for mutations.

        A replay verifies only the inputs in ``covered``, so the step's result may refer only to those.
        """
        self.nodes: dict[int, tuple[Any, int, Any]] = {}  # object id -> (object, parent id, position in the parent)
        self.concurrent_trackers: list[ArgumentMutationTracker] = []  # of steps that ran meanwhile in other threads
        self.is_shared = False  # another task's step may be changing the objects, so patches carry their full content
        self._workflow_closure_cells = outer_cells  # variables that outlive the run
        self._callback_captures: list[tuple[int, Any, Any]] = []  # objects reachable from functions among the inputs
        self._children: dict[tuple[int, Any], Any] = {}
        self._snapshots_before_step: list[tuple[Any, str, Any]] = []
        self._hashed_object_ids: set[int] = set()
        self._has_snapshots, self._block_searches = snapshots, 0
        self._lists = covered if isinstance(covered, HashedArguments) else None
        # A coroutine starts after its call was hashed, and a step waits for the futures among its arguments.
        if self._lists is not None and (
            asyncio._get_running_loop() or any(isinstance(each, StepResult) for each in covered)
        ):
            self._lists.expire()
        self._blocks: list[Block] = []
        self._unwalked: list[_PlacedBlock] = []  # the hashed ones come first
        self._walk([(0, at, value) for at, value in enumerate(covered)], is_hashed=True)
        self._callback_captures += [(0, -1 - at, value) for at, value in enumerate(others)]
        while self._callback_captures:
            pending, self._callback_captures = self._callback_captures, []
            self._walk(pending, is_hashed=False)

    def object_ids(self) -> set[int]:
        """Return the IDs of all objects that the step can reach."""
        return {*self.nodes}.union(*(block.contents for block in self._blocks))

    def reaches(self, value: Any) -> bool:
        return id(value) in self.nodes or any(id(value) in block.contents for block in self._blocks)

    def _walk(self, pending: list[tuple[int, Any, Any]], *, is_hashed: bool, block: Block | None = None) -> None:
        for parent, place, value in pending:  # the list grows during iteration
            if type(value) in PLAIN_TYPES or id(value) in self._workflow_closure_cells:
                continue
            if callable(value) and (reached := _captured_objects(value)) is not None:
                self._callback_captures += [(parent, (place, at), each) for at, each in enumerate(reached)]
                continue
            if isinstance(value, _IMMUTABLE_TYPES) or _is_handle(value):
                continue
            self._children[parent, place] = value
            if not is_hashed and self._unwalked and self._unwalked[0].is_hashed:
                self._find_in_blocks(value, hashed_only=True)  # a path that the hash verifies takes precedence
            if id(value) in self.nodes:
                continue
            self.nodes[id(value)] = value, parent, place
            if is_hashed:
                self._hashed_object_ids.add(id(value))
            if isinstance(value, tuple):
                pending += _mutable_children(id(value), value, enumerate(value))
            for kind in _content_kinds(value):
                content: Any = None
                if block is not None:
                    content = block.contents[id(value)]
                elif self._has_snapshots or kind != OPAQUE:
                    content = _snapshot_content(value, kind)
                self._snapshots_before_step.append((value, kind, content))
                if kind == ITEMS:
                    if block is not None or not self._defer_items(value, content, is_hashed):
                        pending += _mutable_children(id(value), content, enumerate(content))
                elif kind == PAIRS:
                    pending += _mutable_children(id(value), content.values(), enumerate(content.values()))
                    pending += _mutable_children(
                        id(value), content, zip(range(-1, -1 - len(content), -1), content, strict=True)
                    )
                elif kind in (ATTRIBUTES, CELL):
                    pending += _mutable_children(id(value), content.values(), content.items())

    def _defer_items(self, parent: Any, items: list[Any], is_hashed: bool) -> bool:
        """Postpone the traversal of a list's items if they are cached. Return whether they are."""
        if self._lists is None or type(parent) is not list or PLAIN_TYPES.issuperset(map(type, items)):
            return False
        start = 0
        for block in (blocks := self._lists.blocks_of(parent) or []):
            self._unwalked.append(_PlacedBlock(block, id(parent), start, is_hashed))
            start += len(block.items)
        self._blocks += blocks
        return bool(blocks)

    def _walk_blocks(self, is_needed: Callable[[_PlacedBlock], bool]) -> None:
        needed = [*map(is_needed, self._unwalked)]
        if any(needed):
            chosen = [*compress(self._unwalked, needed)]
            self._unwalked = [*compress(self._unwalked, map(operator.not_, needed))]
            for block, parent, start, is_hashed in chosen:
                pending = [*_mutable_children(parent, block.items, enumerate(block.items, start))]
                self._walk(pending, is_hashed=is_hashed, block=block)

    def _find_in_blocks(self, value: Any, *, hashed_only: bool = False) -> None:
        """Add an object to ``nodes`` if a block has it."""
        if self._unwalked and type(value) not in PLAIN_TYPES and id(value) not in self.nodes:
            self._block_searches += 1
            walks_all = self._block_searches > _MAX_BLOCK_SEARCHES
            self._walk_blocks(
                lambda each: (each.is_hashed or not hashed_only) and (walks_all or id(value) in each.block.contents)
            )

    # --- first execution ----------------------------------------------------------------------------------------------

    def changes(self) -> list[Patch]:
        self._walk_blocks(lambda each: not each.block.is_unchanged())
        candidates = (
            (value, kind, _diff_content(value, kind, before, self.is_shared))
            for value, kind, before in self._snapshots_before_step
        )
        return [patch for patch in candidates if patch[2] is not None]

    def dumps(self, classes: Classes, result: Any, patches: list[Patch] | str) -> tuple[bytes, bool]:
        """Pickle a result with its patches, or with the reason why they cannot be stored.

        Also return whether the data must be loaded with `replay`.
        """
        self._find_in_blocks(result)
        alias = (
            self._path(id(result)) if id(result) in self.nodes and id(result) not in self._hashed_object_ids else None
        )
        pickler = _AliasPickler(classes, self)
        if not patches and alias is None:
            data = pickler.dumps(result)
            if not pickler.has_aliases:
                return data, False
            pickler = _AliasPickler(classes, self)
        return pickler.dumps((result, _PATCHES_SEPARATOR, patches, alias)), True

    def storable_patches(self, classes: Classes, patches: list[Patch]) -> list[Patch]:
        """Drop new attributes that cannot be pickled from the patches. Raise Unreplayable if replay is unsafe."""
        for value, kind, change in patches:
            name = type(value).__name__
            if kind == GENERATOR and change != inspect.GEN_CLOSED:
                raise UnreplayableMutation("it consumed part of a generator")
            if kind != OPAQUE and any(rival.reaches(value) for rival in self.concurrent_trackers):
                raise UnreplayableMutation(f"a step in another thread used the same {name}")
            for key, new in [*change[1].items()] if kind in (ATTRIBUTES, CELL) else ():
                if _content_kinds(new) in ([], [OPAQUE]) and type(new) not in PLAIN_TYPES and id(new) not in self.nodes:
                    try:
                        classes.dumps(new)
                    except Exception:
                        del change[1][key]
        return patches

    def _path(self, node: int) -> InputPath:
        places = []
        while node:
            _, node, place = self.nodes[node]
            places.append(place)
        return tuple(reversed(places))

    # --- replay -------------------------------------------------------------------------------------------------------

    def replay(self, classes: Classes, data: bytes, *, concurrent: bool) -> Any:
        """Apply the patches that `dumps` recorded and return the result. May raise Unreplayable or Unreadable."""
        result, _, patches, alias = classes.loads(data, persistent_load=self._resolve_path)
        if isinstance(patches, str):
            raise UnreplayableMutation(patches)
        for value, kind, change in patches:
            try:
                _apply_patch(value, kind, change, concurrent)
            except Exception as error:
                raise UnreplayableMutation(f"a {type(value).__name__} cannot be updated in place ({error})") from error
        with suppress(Exception):
            if alias is not None and _is_equal(self._resolve_path(alias), result):
                return self._resolve_path(alias)
        return result

    def _resolve_path(self, path: InputPath) -> Any:
        value = None
        for place in path:
            value = self._child(0 if value is None else id(value), place)
        return value

    def _child(self, parent: int, place: Any) -> Any:
        if (parent, place) not in self._children:
            self._walk_blocks(lambda each: each.parent == parent and place - each.start in range(len(each.block.items)))
        return self._children[parent, place]


class _AliasPickler(ClassPickler):
    """Pickles the objects that were passed to the step as paths into its inputs."""

    def __init__(self, classes: Classes, watch: ArgumentMutationTracker) -> None:
        super().__init__(classes, portable=False)
        self.has_aliases = False
        self._watch = watch
        self._aliased: Any = watch._hashed_object_ids

    def persistent_id(self, obj: Any) -> InputPath | None:
        if obj is _PATCHES_SEPARATOR:
            self._aliased = self._watch.nodes
        if self._watch._unwalked:
            self._watch._find_in_blocks(obj)
        if id(obj) not in self._aliased or type(obj) is tuple:
            return None
        self.has_aliases = True
        return self._watch._path(id(obj))


def _mutable_children(
    parent: int, values: Iterable[Any], pairs: Iterable[tuple[Any, Any]]
) -> Iterator[tuple[int, Any, Any]]:
    if not PLAIN_TYPES.issuperset(map(type, values)):
        yield from ((parent, place, value) for place, value in pairs if type(value) not in PLAIN_TYPES)


def _captured_objects(callback: Any) -> list[Any] | None:
    """Return the objects that a function captures and can therefore mutate, or None for other callables."""
    if isinstance(callback, (MethodType, BuiltinFunctionType)):
        return [callback.__self__]
    if isinstance(callback, partial):
        return [callback.func, *callback.args, *callback.keywords.values()]
    if isinstance(callback, FunctionType):
        return [*(callback.__closure__ or ())] if "<locals>" in callback.__qualname__ else []
    return None


def _is_handle(value: Any) -> bool:
    return isinstance(value, workflow_runtime.backend.reference_types) or type(value).__module__.startswith("rayraft.")


def _content_kinds(value: Any) -> list[str]:
    """Return the kinds of mutable content that an object has."""
    cls = type(value)
    if cls is list or cls is dict:
        return [ITEMS if cls is list else PAIRS]
    if cls is CellType or cls is GeneratorType:
        return [CELL if cls is CellType else GENERATOR]
    if cls is asyncio.Event:
        return [EVENT]
    kinds = [ATTRIBUTES] if has_own_attributes(cls) else []
    if isinstance(value, (list, deque)):
        return [*kinds, ITEMS]
    if isinstance(value, (dict, set)):
        return [*kinds, PAIRS if isinstance(value, dict) else MEMBERS]
    if _is_array(value):
        return [OPAQUE]
    is_file = isinstance(value, io.IOBase) and not isinstance(value, (io.BytesIO, io.StringIO))
    return kinds or ([] if is_file or isinstance(value, tuple) else [OPAQUE])


def _is_array(value: Any) -> bool:
    return "numpy" in sys.modules and isinstance(value, sys.modules["numpy"].ndarray)


def _snapshot_content(value: Any, kind: str) -> Any:
    """Return a shallow copy or a hash of an object's content."""
    if kind == ITEMS:
        return [*value]
    if kind == PAIRS:
        return dict(value.items())
    if kind == MEMBERS:
        return {*value}
    if kind == ATTRIBUTES:
        return attributes_of(value)
    if kind == EVENT:
        return value.is_set()
    if kind == GENERATOR:
        return inspect.getgeneratorstate(value)
    try:
        if kind == CELL:
            return {"cell_contents": value.cell_contents}
        if type(value).__name__ == "ndarray" and value.flags.c_contiguous and value.dtype.kind in "biufc":
            return value.shape, zlib.crc32(value.data)
        return digest_of(value, stable_content)
    except Exception:
        return {} if kind == CELL else None


def _diff_content(value: Any, kind: str, before: Any, whole: bool) -> Any:
    """Return the change that `_apply_patch` needs to turn ``before`` into the current content, or None if equal."""
    if before is None:
        return None
    after = _snapshot_content(value, kind)
    if kind == ITEMS:
        if len(before) == len(after) and all(map(operator.is_, before, after)):
            return None
        same = 0 if whole else [*map(operator.is_, before, after), False].index(False)
        return same, after[same:]
    if kind == MEMBERS:
        return None if before == after else (before - after, after if whole else after - before)
    if kind == EVENT:
        return None if after == before else after
    if kind == GENERATOR:
        return after if after != before or after == inspect.GEN_SUSPENDED else None
    if kind == OPAQUE:
        return None if after == before or after is None else _PicklesAsCopy(value)
    if len(before) == len(after) and all(map(operator.is_, (*before, *before.values()), (*after, *after.values()))):
        return None
    removed = [key for key in before if key not in after]
    if kind == PAIRS and [*after][: len(before) - len(removed)] != [key for key in before if key in after]:
        return [*before], after  # the keys were reordered
    return removed, {key: new for key, new in after.items() if whole or key not in before or before[key] is not new}


class _PicklesAsCopy:
    """A wrapper that makes a step's argument pickle by value instead of as a reference into the arguments."""

    def __init__(self, value: Any) -> None:
        self._value = value

    def __reduce__(self) -> Any:
        return operator.getitem, ([deepcopy(self._value)], 0)


def _is_equal(one: Any, other: Any) -> bool:
    with suppress(Exception):
        return digest_of(one, stable_content) == digest_of(other, stable_content)
    return False


def _apply_patch(value: Any, kind: str, change: Any, concurrent: bool) -> None:
    """Apply a step's recorded mutation to an object.

    With ``concurrent``, other tasks may have made the same change and may hold references to its objects.
    """
    if kind == ITEMS:
        same, tail = change
        old = [value.pop() for _ in range(len(value) - same)][::-1]
        kept = [mine if concurrent and _is_equal(mine, new) else new for mine, new in zip(old, tail, strict=False)]
        value.extend(kept + tail[len(kept) :])
    elif kind == MEMBERS:
        value.difference_update(change[0])
        value.update(change[1])
    elif kind == EVENT:
        value.set() if change else value.clear()
    elif kind == GENERATOR:
        value.close()
    elif kind == OPAQUE:
        _overwrite_state(value, change)
    else:
        current = _snapshot_content(value, kind) if concurrent or change[0] else {}
        for key in change[0]:
            if key in current:
                del current[key]
                value.__delitem__(key) if kind == PAIRS else object.__delattr__(value, key)
        for key, new in change[1].items():
            if not (concurrent and key in current and _is_equal(current[key], new)):
                value.__setitem__(key, new) if kind == PAIRS else object.__setattr__(value, key, new)


def _overwrite_state(value: Any, new: Any) -> None:
    """Overwrite the state of a third-party object with the state of another."""
    if (_is_array(value) and value.shape == new.shape) or type(value).__name__ == "Tensor":
        value[...] = new
    elif isinstance(value, bytearray):
        value[:] = new
    elif hasattr(value, "bit_generator"):
        value.bit_generator.state = new.bit_generator.state
    elif hasattr(value, "__setstate__"):
        value.__setstate__(new.__reduce_ex__(2)[2])
    else:
        for name, each in attributes_of(new).items():
            object.__setattr__(value, name, each)
    if type(value).__name__ != "Tensor" and not _is_equal(value, new):
        raise ValueError("its state still differs after the update")
