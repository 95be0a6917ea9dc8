"""Give large attributes to the upgraded object without copying them.

An attribute needs no copy if that would pass every check and behave like the original, which holds if:

1. No user code takes part in the upgrade of the object: there is no migration, and neither class has pickling methods.
2. The attribute consists of built-in values, and of instances whose class can simply be replaced with its successor.
3. Nothing that is copied, and no global or class attribute, refers to a part of it that can change.

The other attributes are copied and checked as usual. Until those checks have passed, the old object is only read.
"""

import copyreg
import sys
import weakref
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date, datetime, timedelta
from decimal import Decimal
from itertools import chain, compress
from typing import Any, NamedTuple
from uuid import UUID

from rayraft.machine.code.layout import slots_of
from rayraft.machine.code.migration import MIGRATE_HOOK
from rayraft.machine.disk.references import reachable_parts
from rayraft.machine.pickling.by_value import ExtendedPickler
from rayraft.machine.pickling.fidelity.losses import Losses
from rayraft.machine.pickling.fidelity.reducer import has_state_reducer, state_reducer
from rayraft.machine.pickling.fidelity.subclasses import PICKLING_HOOKS
from rayraft.machine.pickling.recursion import PICKLE_PROTOCOL, dumping_state
from rayraft.machine.pickling.state import object_state
from rayraft.machine.pickling.yielding_reader import YieldingStream
from rayraft.util.plain_trees import CONTAINER_TYPES, MAX_DEPTH, PLAIN_TYPES, plain_tree

MIN_ITEMS = 10_000  # a smaller state is copied in a few milliseconds
_ITEMS_PER_BLOCK = 4  # of the heap. This bounds the search of a cycle by the size of the process
_PLACEHOLDER = ...
_HASHED_CONTAINERS = frozenset({dict, set, frozenset, Counter, OrderedDict, defaultdict})
_CONTAINERS = CONTAINER_TYPES | _HASHED_CONTAINERS | {deque}
_VALUES = PLAIN_TYPES | {complex, date, timedelta, Decimal, UUID}
_ZONE_MODULES = frozenset({"builtins", "datetime", "zoneinfo"})
_SPECIAL_METHODS = *PICKLING_HOOKS, "__new__", "__del__", "__getattr__", "__getattribute__"


class Parts(NamedTuple):
    """What one attribute consists of."""

    containers: list[Any]
    instances: list[Any]


class Handover(NamedTuple):
    """``to_copy`` is the old object, or a stand-in for it that has placeholders for the ``attributes``."""

    to_copy: Any
    attributes: Mapping[str, Any] = {}
    instances: Sequence[Any] = ()
    successors: Mapping[type, type] = {}

    def give_to(self, new: Any) -> None:
        """Complete the migrated copy. This runs no user code and cannot fail, but it ends the old object."""
        for name, value in self.attributes.items():
            if vars(new).get(name) is _PLACEHOLDER:  # unless the upgrade has set it
                vars(new)[name] = value
        classes = [self.successors[type(each)] for each in self.instances]  # first, because some are listed twice
        for instance, cls in zip(self.instances, classes, strict=True):
            object.__setattr__(instance, "__class__", cls)


def plan_handover(
    old: Any, new_class: type, find_successors: Callable[[], Mapping[type, type]], variables: list[Any]
) -> Handover:
    """Choose the attributes of ``old`` that need no copy.

    ``find_successors`` returns the classes whose objects pass every check of the upgrade. ``variables`` are the values
    outside the object that outlast the upgrade.
    """
    cls = type(old)
    if MIGRATE_HOOK in vars(new_class) or not (_is_ordinary(cls) and _is_ordinary(new_class)):
        return Handover(old)
    owners: tuple[Any, Any] = object.__new__(cls), object.__new__(new_class)
    successors = {
        before: after for before, after in find_successors().items() if _can_change_class(before, after, owners)
    }
    state = object_state(old) or {}
    chosen = {name: parts for name, value in state.items() if (parts := _parts_of(value, successors)) is not None}
    while _is_worthwhile(chosen.values()):
        rest = {name: _PLACEHOLDER if name in chosen else value for name, value in state.items()}
        outside = _changeable_ids(rest, old, variables)
        shared = [name for name, parts in chosen.items() if not outside.isdisjoint(map(id, chain(*parts)))]
        if not shared:
            stand_in = owners[0]
            vars(stand_in).update(rest)
            instances = [*chain.from_iterable(parts.instances for parts in chosen.values())]
            return Handover(stand_in, {name: state[name] for name in chosen}, instances, successors)
        for name in shared:
            del chosen[name]
    return Handover(old)


def _is_ordinary(cls: type) -> bool:
    """Return whether an instance is nothing but its ``__dict__``, and pickling or dropping it runs no code."""
    has_own_methods = any(name in vars(base) for base in cls.__mro__[:-1] for name in _SPECIAL_METHODS)
    return bool(cls.__dictoffset__) and not (has_own_methods or slots_of(cls) or cls in copyreg.dispatch_table)


def _can_change_class(old: type, new: type, owners: Iterable[Any]) -> bool:
    """Return whether assigning ``__class__`` gives the same object as loading a pickle with the new class."""
    if not (_is_ordinary(old) and _is_ordinary(new)):
        return False
    if any(has_state_reducer(cls, owner) for cls in (old, new) for owner in owners):
        return False
    try:
        object.__new__(new)  # an abstract class has no instances
        trial: Any = object.__new__(old)
        object.__setattr__(trial, "__class__", new)
    except TypeError, AttributeError:
        return False
    return type(trial) is new


def _parts_of(value: Any, classes: Iterable[type]) -> Parts | None:
    """Return the parts of a value that has only built-in values and instances of ``classes``, or else None."""
    max_items = _ITEMS_PER_BLOCK * sys.getallocatedblocks()
    if (tree := plain_tree(value, max_items, _VALUES, _CONTAINERS)) is not None:
        return Parts(tree.containers, [])
    inspected = frozenset({*classes, datetime, type})
    containers: list[Any] = []
    instances: dict[int, Any] = {}  # by ID, because they may refer to each other
    for _ in range(MAX_DEPTH):
        if (tree := plain_tree(value, max_items, _VALUES | inspected, _CONTAINERS)) is None:
            return None
        containers += tree.containers
        value = []  # the attributes of the instances that this round finds
        for leaf in chain.from_iterable(_of_types(level, inspected) for level in tree.levels):
            if type(leaf) in (datetime, type):
                if not _is_standard(leaf):
                    return None
            elif id(leaf) not in instances:
                instances[id(leaf)] = leaf
                value.append(vars(leaf))
        if not value:
            parts = Parts(containers, [*instances.values()])
            return None if _has_indexed_instances(parts, max_items) else parts
    return None


def _of_types(values: list[Any], types: frozenset[type]) -> Iterable[Any]:
    return compress(values, map(types.__contains__, map(type, values)))


def _is_standard(leaf: Any) -> bool:
    """Return whether a datetime, or a class such as the factory of a defaultdict, is free of user code."""
    if type(leaf) is datetime:
        return type(leaf.tzinfo).__module__ in _ZONE_MODULES
    return leaf in _VALUES or leaf in _CONTAINERS


def _has_indexed_instances(parts: Parts, max_items: int) -> bool:
    """Return whether an instance is in a weak container, or is part of a key, whose hash the new class may change."""
    if any(map(weakref.getweakrefcount, parts.instances)):
        return True
    if all(cls.__hash__ is None for cls in set(map(type, parts.instances))):
        return False
    keys = [*chain.from_iterable(_of_types(parts.containers, _HASHED_CONTAINERS))]
    return plain_tree(keys, max_items, _VALUES | {datetime}, _CONTAINERS) is None


def _is_worthwhile(chosen: Iterable[Parts]) -> bool:
    return any(len(containers) >= MIN_ITEMS or sum(map(len, containers)) >= MIN_ITEMS for containers, _ in chosen)


def _changeable_ids(state: dict[str, Any], owner: Any, variables: list[Any]) -> set[int]:
    """Return the IDs of the parts of ``variables``, and of all that a pickle of ``state`` includes."""
    pickler = ExtendedPickler(YieldingStream(), PICKLE_PROTOCOL)
    reducer = state_reducer([owner], lambda visit: lambda buffer: False, Losses())
    pickler.reducer_override = reducer  # type: ignore[method-assign, assignment]
    with dumping_state():
        pickler.dump(state)
    pickled = (part for _, part in pickler.memo.copy().values())
    parts = chain(pickled, reachable_parts(variables, {id(owner)}))
    return {id(part) for part in parts if type(part) not in (tuple, frozenset)}
