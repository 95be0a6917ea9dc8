"""A node's copies of script classes, for the log entries that predate `DEFINITION_RULES`.

Those entries use one canonical copy for all classes with the same stamps (`rayraft.machine.code.definition`). Later
ones use the classes that the group has stored (`rayraft.machine.code.argument_classes`), which are never merged here.

Replicas serve different queries, restart from different snapshots and collect garbage at different times, so a command
must behave the same whether or not a node already has its classes:

1. Only commands and snapshots add or change a canonical class.
2. A command replaces a class's attributes, and so the globals and helper functions of its methods.
3. A class keeps its definition when its attributes change.
"""

from collections import ChainMap
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from types import MemberDescriptorType
from typing import Any
from weakref import WeakValueDictionary

from rayraft.machine.code.class_parts import DEFINITION_ATTRIBUTE
from rayraft.machine.code.definition import ClassDefinition, definition_of, was_sent
from rayraft.machine.code.former_names import ModuleAndName
from rayraft.machine.code.purpose import Purpose
from rayraft.machine.pickling import cloudpickle_private
from rayraft.machine.pickling.fidelity.constants import pinned_classes

_canonical_classes: WeakValueDictionary[ClassDefinition, type] = WeakValueDictionary()
_unpickled_classes: WeakValueDictionary[int, type] = WeakValueDictionary()  # by ID
_classes_in_use: WeakValueDictionary[int, type] = WeakValueDictionary()  # by ID; the state may have instances
_is_dry_run: ContextVar[bool] = ContextVar("rayraft_is_dry_run", default=False)


def qualified_class_name(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def canonical_classes() -> list[type]:
    return list(_canonical_classes.values())


def is_in_use(cls: type) -> bool:
    return id(cls) in _classes_in_use or DEFINITION_ATTRIBUTE in vars(cls)


def is_live_in_dry_run(cls: type) -> bool:
    return _is_dry_run.get() and is_in_use(cls)


def forget_canonical_class(cls: type) -> None:
    for definition in [key for key, each in _canonical_classes.items() if each is cls]:
        del _canonical_classes[definition]


@contextmanager
def dry_run() -> Iterator[None]:
    """Load copies of the state without changing the classes of the live one."""
    token = _is_dry_run.set(True)
    try:
        yield
    finally:
        _is_dry_run.reset(token)


def is_original(cls: type) -> bool:
    """Return whether this process has defined a class itself, and has sent it in a call."""
    return was_sent(cls) and id(cls) not in _unpickled_classes


def set_class_state(cls: type, state: Any, *, even_if_original: bool = False) -> None:
    """Give a class its pickled attributes. A client's original keeps its own, so its methods keep their globals."""
    if is_live_in_dry_run(cls) or id(cls) in pinned_classes or (is_original(cls) and not even_if_original):
        return
    if id(cls) in _unpickled_classes and is_in_use(cls):
        for name in vars(cls).keys() - state[0].keys() - getattr(cls, "_member_map_", {}).keys():
            if not name.endswith("_") and not isinstance(vars(cls)[name], MemberDescriptorType):
                delattr(cls, name)
    _unpickled_classes[id(cls)] = cls
    cloudpickle_private.class_setstate(cls, state)


def canonicalize(classes: list[type], purpose: Purpose, shipped: Mapping[ModuleAndName, type] = {}) -> list[type]:
    """Choose the canonical copy of each newly built class, and return those that have replaced another copy.

    Later loads get these for as long as the caller keeps them alive.
    """
    table = ChainMap({}, _canonical_classes) if purpose is Purpose.QUERY else _canonical_classes
    chosen, replaced = list[type](), list[type]()
    for definition, cls in _by_definition(classes, shipped).items():
        if (known := table.setdefault(definition, cls)) is not cls:
            canonical, other = (cls, known) if purpose is Purpose.STATE else (known, cls)
            table[definition] = canonical
            cloudpickle_private.redirect_tracked_classes(other, canonical)
            chosen.append(canonical)
            replaced.append(other)
    if purpose is not Purpose.QUERY:
        _classes_in_use.update({id(cls): cls for cls in classes if cls not in replaced})
    for cls in replaced:
        _forget_subclasses(cls)
    return chosen


def _by_definition(classes: list[type], shipped: Mapping[ModuleAndName, type]) -> dict[ClassDefinition, type]:
    """Namesakes in one pickle come from a factory, so only the last is merged with other copies."""
    unstored = [cls for cls in classes if DEFINITION_ATTRIBUTE not in vars(cls)]
    return {definition: cls for cls in unstored if (definition := definition_of(cls, shipped)) is not None}


def _forget_subclasses(replaced: type) -> None:
    """Make the next load rebuild them on the canonical base."""
    cls: type
    for cls in type.__subclasses__(replaced):
        cloudpickle_private.redirect_tracked_classes(cls, None)
        forget_canonical_class(cls)
        _forget_subclasses(cls)
