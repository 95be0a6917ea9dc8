"""Records how a step mutates its arguments, and reapplies those changes when its outcome is replayed."""

import inspect
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import date, time, timedelta, tzinfo
from decimal import Decimal
from enum import Enum
from functools import partial
from itertools import chain, count
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, Final
from uuid import UUID

from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.workflows.engine.runtime import workflow_runtime
from rayraft.workflows.values.classes import Classes, ClassPickler
from rayraft.workflows.values.contents import (
    ATTRIBUTES,
    CELL,
    GENERATOR,
    ITEMS,
    OPAQUE,
    PAIRS,
    Patch,
    apply_patch,
    content_kinds,
    diff_content,
    is_equal,
    snapshot_content,
)
from rayraft.workflows.values.snapshots import TreeSnapshot, containers_in

type InputPath = tuple[Any, ...]  # the path from the step's inputs to an object
_IMMUTABLE_TYPES: Final = (
    *(type, ModuleType, Enum, frozenset, range, complex),
    *(date, time, timedelta, tzinfo, Decimal, UUID, PurePath),
)
_PATCHES_SEPARATOR: Final = "changes"  # separates the result from the patches, by identity


class UnreplayableMutation(Exception):
    """A step's changes to its arguments cannot be replayed."""


class ArgumentMutationTracker:
    """The mutable objects that a step can reach through its inputs, and their content before it runs.

    Containers and instances of user classes are traversed. Other objects are compared as a whole, and those that cannot
    be pickled, such as connections, are ignored. Large trees of built-in values are copied in bulk, and traversed only
    if the step changes one or its outcome refers to one.
    """

    def __init__(self, covered: list[Any], others: list[Any], outer_cells: set[int], *, snapshots: bool) -> None:
        """Start tracking a step's inputs for mutations.

        A replay verifies only the inputs in ``covered``, so the step's result may refer only to those.
        """
        self._nodes: dict[int, tuple[Any, int, Any]] = {}  # object id -> (object, parent id, position in the parent)
        self.concurrent_trackers: list[ArgumentMutationTracker] = []  # of steps that ran meanwhile in other threads
        self.is_shared = False  # another task's step may be changing the objects, so patches carry their full content
        self._workflow_closure_cells = outer_cells  # variables that outlive the run
        self._callback_captures: list[tuple[int, Any, Any]] = []  # objects reachable from functions among the inputs
        self._children: dict[tuple[int, Any], Any] = {}
        self._snapshots_before_step: list[tuple[Any, str, Any]] = []
        self._trees = TreeSnapshot()
        self._has_snapshots = snapshots
        self._walk([(0, at, value) for at, value in enumerate(covered)])
        self._hashed_object_ids = {*self._nodes, *self._trees.containers}
        self._callback_captures += [(0, -1 - at, value) for at, value in enumerate(others)]
        while self._callback_captures:
            pending, self._callback_captures = self._callback_captures, []
            self._walk(pending)
        self.object_ids = {*self._nodes, *self._trees.containers}

    @classmethod
    def without_arguments(cls) -> ArgumentMutationTracker:
        """Return the tracker of a step that has no mutable inputs."""
        return cls(covered=[], others=[], outer_cells=set(), snapshots=False)

    def _walk(self, pending: list[tuple[int, Any, Any]]) -> None:
        for parent, place, value in pending:  # the list grows during iteration
            if type(value) in PLAIN_TYPES or id(value) in self._workflow_closure_cells:
                continue
            if callable(value) and (reached := _captured_objects(value)) is not None:
                self._callback_captures += [(parent, (place, at), each) for at, each in enumerate(reached)]
                continue
            if isinstance(value, _IMMUTABLE_TYPES) or _is_handle(value):
                continue
            self._children[parent, place] = value
            if id(value) in self._nodes or id(value) in self._trees.containers:
                continue
            self._nodes[id(value)] = value, parent, place
            if self._has_snapshots and self._trees.add(value):  # a replay needs all of `_children`
                continue
            if isinstance(value, tuple):
                pending += _mutable_children(id(value), value, _places(value))
            for kind in content_kinds(value):
                content: Any = snapshot_content(value, kind) if self._has_snapshots or kind != OPAQUE else None
                self._snapshots_before_step.append((value, kind, content))
                if kind == ITEMS:
                    pending += _mutable_children(id(value), content, _places(content))
                elif kind == PAIRS:
                    pending += _mutable_children(id(value), chain(content.values(), content), _places(content))
                elif kind in (ATTRIBUTES, CELL):
                    pending += _mutable_children(id(value), content.values(), content.items())

    def path_to(self, value: Any, *, hashed_only: bool) -> InputPath | None:
        """Return where a mutable object is among the step's inputs, or None if it is not one of them."""
        is_input = id(value) in (self._hashed_object_ids if hashed_only else self.object_ids)
        return self._path(id(value)) if is_input and type(value) is not tuple else None

    # --- first execution ----------------------------------------------------------------------------------------------

    def changes(self) -> list[Patch]:
        snapshots = self._snapshots_before_step
        if self._trees.containers and self._trees.has_changed():
            snapshots = [each for each in snapshots if id(each[0]) not in self._trees.containers]
            snapshots += [
                (value, PAIRS if type(value) is dict else ITEMS, before)
                for value, before in self._trees.contents()
                if type(value) is not tuple
            ]
        candidates = (
            (value, kind, diff_content(value, kind, before, self.is_shared)) for value, kind, before in snapshots
        )
        return [patch for patch in candidates if patch[2] is not None]

    def dumps(self, classes: Classes, result: Any, patches: list[Patch] | str) -> tuple[bytes, bool]:
        """Pickle a result with its patches, or with the reason why they cannot be stored.

        Also return whether the data must be loaded with `replay`.
        """
        if not patches and self._is_new_tree(result):
            return classes.dumps(result), False  # the search for aliases costs a Python call for each value
        is_unverified_input = id(result) in self.object_ids and id(result) not in self._hashed_object_ids
        alias = self._path(id(result)) if is_unverified_input else None
        pickler = _AliasPickler(classes, self)
        if not patches and alias is None:
            data = pickler.dumps(result)
            if not pickler.has_aliases:
                return data, False
            pickler = _AliasPickler(classes, self)
        return pickler.dumps((result, _PATCHES_SEPARATOR, patches, alias)), True

    def _is_new_tree(self, value: Any) -> bool:
        """Return whether a value is a large plain tree that shares no dict or list with the inputs."""
        containers = None if id(value) in self.object_ids else containers_in(value)
        if containers is None:
            return False
        return self.object_ids.isdisjoint([id(each) for each in containers if type(each) is not tuple])

    def storable_patches(self, classes: Classes, patches: list[Patch]) -> list[Patch]:
        """Drop new attributes that cannot be pickled from the patches. Raise if a replay would be unsafe."""
        for value, kind, change in patches:
            name = type(value).__name__
            if kind == GENERATOR and change != inspect.GEN_CLOSED:
                raise UnreplayableMutation("it consumed part of a generator")
            if kind != OPAQUE and any(id(value) in rival.object_ids for rival in self.concurrent_trackers):
                raise UnreplayableMutation(f"a step in another thread used the same {name}")
            for key, new in [*change[1].items()] if kind in (ATTRIBUTES, CELL) else ():
                is_new_object = type(new) not in PLAIN_TYPES and id(new) not in self.object_ids
                if is_new_object and content_kinds(new) in ([], [OPAQUE]):
                    try:
                        classes.dumps(new)
                    except Exception:
                        del change[1][key]
        return patches

    def _path(self, node: int) -> InputPath:
        if node not in self._nodes:
            self._add_tree_nodes()
        places = []
        while node:
            _, node, place = self._nodes[node]
            places.append(place)
        return tuple(reversed(places))

    def _add_tree_nodes(self) -> None:
        """Record where each container of the trees was before the step."""
        containers = self._trees.containers
        for parent, content in self._trees.contents():
            for place, value in _places(content):
                if id(value) in containers:
                    self._nodes.setdefault(id(value), (value, id(parent), place))

    # --- replay -------------------------------------------------------------------------------------------------------

    def replay(self, classes: Classes, data: bytes, *, concurrent: bool) -> Any:
        """Apply the patches that `dumps` recorded and return the result. May raise UnreplayableMutation."""
        result, _, patches, alias = classes.loads(data, persistent_load=self._resolve_path)
        if isinstance(patches, str):
            raise UnreplayableMutation(patches)
        for value, kind, change in patches:
            try:
                apply_patch(value, kind, change, concurrent)
            except Exception as error:
                raise UnreplayableMutation(f"a {type(value).__name__} cannot be updated in place ({error})") from error
        with suppress(Exception):
            if alias is not None and is_equal(self._resolve_path(alias), result):
                return self._resolve_path(alias)
        return result

    def _resolve_path(self, path: InputPath) -> Any:
        value = None
        for place in path:
            value = self._children[0 if value is None else id(value), place]
        return value


class _AliasPickler(ClassPickler):
    """Pickles the objects that were passed to the step as paths into its inputs."""

    def __init__(self, classes: Classes, tracker: ArgumentMutationTracker) -> None:
        super().__init__(classes, portable=False)
        self.has_aliases = False
        self._tracker = tracker
        self._is_in_result = True  # the patches that follow it may also refer to inputs that the hash does not verify

    def persistent_id(self, obj: Any) -> InputPath | None:
        if obj is _PATCHES_SEPARATOR:
            self._is_in_result = False
        if type(obj) in PLAIN_TYPES:
            return None
        path = self._tracker.path_to(obj, hashed_only=self._is_in_result)
        self.has_aliases |= path is not None
        return path


def _places(content: Any) -> Iterator[tuple[int, Any]]:
    """Number the items of a list or tuple, or a dict's values and keys. Histories store these numbers."""
    if type(content) is dict:
        return chain(enumerate(content.values()), zip(count(-1, -1), content))
    return enumerate(content)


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
