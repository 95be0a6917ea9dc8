"""A group's one definition of each script class that arrives in arguments, and that its own class does not use.

Each call brings a copy of such a class, and instances of two copies never compare equal. So the first command that
brings a class stores it, and later calls get the stored class in place of their copy.

1. The stored classes are part of the replicated state. Only commands add to them, and only an upgrade replaces them.
2. A client's call is refused if it has another definition (`rayraft.machine.code.class_parts`) under a stored name.
3. Timers and rows from another shard are stored data, so they keep their definitions and are never refused.
4. Namesakes that arrive together, such as the classes of a factory, are all stored.
"""

import itertools
import os
import pickle
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from copy import copy
from enum import Enum, auto
from typing import Any

from rayraft.errors import BadCall
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.code.canonical import forget_canonical_class
from rayraft.machine.code.class_parts import (
    DEFINITION_ATTRIBUTE,
    ClassParts,
    Definition,
    PickledClass,
    as_pickled,
    definitions_of,
)
from rayraft.machine.code.definition import STAMP_ATTRIBUTE
from rayraft.machine.code.known_prefixes import KnownPrefixes
from rayraft.machine.code.modules import MAIN_MODULE, is_trusted
from rayraft.machine.pickling.argument_unpickler import ArgumentUnpickler
from rayraft.machine.pickling.unpickling import CallFilter, ShippedClasses, load_without_prefix, needs_no_class_mapping
from rayraft.machine.wire.requests import DEFINITION_RULES

_MAX_KNOWN_IDS = 10_000
_MAX_DIFFERENCES_SHOWN = 5
_PROCESS_SALT = os.urandom(8).hex()
_copy_numbers = itertools.count()


class PickleOrigin(Enum):
    """Where a pickle comes from, which decides what happens to a class that the group has not stored."""

    QUERY = auto()  # it is used for this call only
    COMMAND = auto()  # it is stored
    STORED_DATA = auto()  # it is stored, even next to another definition


class _UnknownClass(Exception):
    """Ends the attempt to load a call without building a class."""


class ArgumentClasses:
    """The stored classes. ``call_names`` has the classes that replace a client's by name, without a comparison."""

    def __init__(self) -> None:
        self._is_started = False  # whether they include those that entries of earlier rules have left in the state
        self._is_enabled = False  # built-in classes keep users' values pickled
        self.call_names = ShippedClasses()
        self._classes: dict[Definition, type] = {}
        self._known_ids: dict[str, type] = {}  # a cache of the stored class that each client's class ID has matched
        self._known_prefixes = KnownPrefixes()
        self._shipped = ShippedClasses()
        self._owner_name = ""
        self._lists_objects: CallFilter | None = None
        self._find_in_state: Callable[[], Iterable[type]] = tuple

    def __len__(self) -> int:
        return len(self._classes)

    def classes(self) -> list[type]:
        return [*self._classes.values()]

    def bind(
        self,
        owner: type,
        shipped: ShippedClasses,
        find_in_state: Callable[[], Iterable[type]],
        lists_objects: CallFilter,
    ) -> None:
        """Serve the group's class ``owner``. ``find_in_state`` returns the by-value classes that its object uses."""
        self._is_enabled = not is_trusted(owner)
        self._lists_objects = lists_objects if self._is_enabled else None
        self._owner_name, self._shipped, self._find_in_state = owner.__name__, shipped, find_in_state
        self._update_call_names()

    def saved(self) -> list[tuple[tuple[Any, ...], type]] | None:
        return [(tuple(definition), cls) for definition, cls in self._classes.items()] if self._is_started else None

    def restore(self, saved: Iterable[tuple[tuple[Any, ...], type]] | None) -> None:
        self._is_started = saved is not None
        self._classes = {}
        for definition, cls in saved or ():
            self._store(Definition(*definition), cls)
        self._update_call_names()

    def restore_from_snapshot(self, saved: list[tuple[tuple[Any, ...], type]] | None) -> None:
        """Definitions are hashes of bytecode, so those that another version of Python has stored are replaced."""
        classes = [cls for _, cls in saved or ()]
        if any(DEFINITION_ATTRIBUTE not in vars(cls) and self._shipped.get(_name(cls)) is not cls for cls in classes):
            for cls in (each for each in classes if DEFINITION_ATTRIBUTE in vars(each)):
                type.__delattr__(cls, DEFINITION_ATTRIBUTE)
            saved = [*zip(_definitions([*map(as_pickled, classes)]), classes, strict=True)]
        self.restore(saved)

    def collect(self, upgraded: Iterable[type] = ()) -> None:
        """Replace the stored classes with those in the state, and those that an upgrade has brought."""
        classes = [cls for cls in self._find_in_state() if self._shipped.get(_name(cls)) is None]
        classes += upgraded

        def order(entry: tuple[Definition, type]) -> Any:
            """The same on every node, although the state may have its classes in a set."""
            definition, cls = entry
            return self._shipped.get(_name(cls), cls) is not cls, definition, vars(cls).get(STAMP_ATTRIBUTE, ())

        entries = sorted(zip(_definitions([*map(as_pickled, classes)]), classes, strict=True), key=order)
        # The methods of a dataclass with slots refer to a namesake, which a snapshot replaces with the shipped class.
        self.restore([(definition, self._shipped.get(_name(cls), cls)) for definition, cls in entries])

    def _store(self, definition: Definition, cls: type) -> None:
        self._classes.setdefault(definition, cls)
        if DEFINITION_ATTRIBUTE not in vars(cls):
            type.__setattr__(cls, DEFINITION_ATTRIBUTE, tuple(definition))  # clients of any version load a tuple
        forget_canonical_class(cls)

    def _update_call_names(self) -> None:
        self._known_ids = {}
        self.call_names = copy(self._shipped)
        self.call_names.lists_objects = self._lists_objects
        self.call_names.by_class_id = self._known_ids
        self._known_prefixes = KnownPrefixes()
        self.call_names.known_exports = self._known_prefixes.exports
        for cls in self._classes.values():
            self.call_names.pop(_name(cls), None)

    # --- loading ------------------------------------------------------------------------------------------------------

    def applies(self) -> bool:
        """Return whether the running command or query uses `loads`, as opposed to the canonical classes."""
        is_current_command = APPLY_CONTEXT.services is not None and not APPLY_CONTEXT.predates(DEFINITION_RULES)
        return self._is_enabled and (self._is_started or is_current_command)

    def loads(self, data: bytes | memoryview, origin: PickleOrigin) -> Any:
        """Unpickle a call or moved rows with the group's classes. Raise BadCall for another definition of one."""
        names = self._shipped if origin is PickleOrigin.STORED_DATA else self.call_names
        if needs_no_class_mapping(data, names):
            return pickle.loads(data)
        if origin is PickleOrigin.STORED_DATA:
            return self._load_whole(data, names, origin)
        call = load_without_prefix(data, names)
        if call is None:
            call = self._load_whole(data, names, origin)
            self._known_prefixes.note_miss(data, self._load_exports)
        return call

    def _load_exports(self, data: bytes) -> Any:
        return tuple(self._load_whole(data, self.call_names, PickleOrigin.QUERY))

    def _load_whole(self, data: bytes | memoryview, names: ShippedClasses, origin: PickleOrigin) -> Any:
        unpickler = ArgumentUnpickler(data, names, self._known_class)
        try:
            value = unpickler.load()
        except _UnknownClass:
            pass
        except Exception:
            if not unpickler.classes:  # otherwise the cached classes may be the cause
                raise
        else:
            if not unpickler.classes or _are_unchanged([*unpickler.classes.values()]):
                return value
        return self._compare_and_load(data, names, origin)

    def _known_class(self, class_id: str) -> type:
        if (known := self._known_ids.get(class_id)) is None:
            raise _UnknownClass
        return known

    def _compare_and_load(self, data: bytes | memoryview, names: ShippedClasses, origin: PickleOrigin) -> Any:
        """Build the pickle's own classes to learn their definitions, and load it again if the group has any of them.

        This alone decides, because the cache differs between nodes.
        """
        first = ArgumentUnpickler(data, names, lambda class_id: None, _id_for_copy, keeps_memo=True)
        value = first.load()
        if not self._is_started:
            self.collect()
        definitions = dict(zip(first.classes, _definitions([*first.classes.values()]), strict=True))
        matches = {class_id: self._match(definition) for class_id, definition in definitions.items()}
        if origin is not PickleOrigin.STORED_DATA:
            self._refuse_namesakes([(definitions[key], first.classes[key]) for key in matches if matches[key] is None])
        last = first
        if any(match is not None for match in matches.values()) or len({*definitions.values()}) < len(definitions):
            del value
            last = ArgumentUnpickler(data, names, matches.get, _id_for_copy, identities=definitions)
            value = last.load_replacing(first.memo_positions(_sentinel_pairs(first.classes, matches)))
        for class_id, definition in definitions.items():
            if (match := matches[class_id]) is not None:
                self._remember(class_id, match)
            elif origin is not PickleOrigin.QUERY:
                self._store(definition, last.classes[class_id].cls)
        return value

    def _match(self, definition: Definition) -> type | None:
        """Return the stored class with this digest. Its name may be known with more or fewer enclosing scopes."""
        return next((cls for stored, cls in self._classes.items() if stored.digest == definition.digest), None)

    def _remember(self, class_id: str, cls: type) -> None:
        if len(self._known_ids) >= _MAX_KNOWN_IDS:
            self._known_ids.clear()
        self._known_ids[class_id] = cls

    def _refuse_namesakes(self, new_classes: list[tuple[Definition, PickledClass]]) -> None:
        conflicts = [
            (given.cls, ClassParts(*given).differences(ClassParts(*as_pickled(cls))))
            for definition, given in new_classes
            for stored, cls in self._classes.items()
            if (stored.module, stored.qualified_name) == (definition.module, definition.qualified_name)
        ]
        if conflicts:
            # A class without differences of its own uses one that has some.
            raise _refusal(*min(conflicts, key=lambda each: (not each[1], len(each[1]))), self._owner_name)


def _refusal(cls: type, differences: list[str], owner_name: str) -> BadCall:
    name = cls.__name__
    parts = ", ".join(differences[:_MAX_DIFFERENCES_SHOWN]) or "a class that it uses"
    remedy = "Give yours another name, or move it to a module that the nodes can import"
    if cls.__module__ == MAIN_MODULE:
        remedy = (
            f"To use yours for the stored instances too, call handle.cluster.upgrade({owner_name}) from a script or "
            f"notebook that defines {name} at its top level. To keep both, give yours another name. If a value differs "
            "between calls or runs, keep it on the instance"
        )
    return BadCall(
        f"the class {name} in this call differs from the {name} that the group has stored (in {parts}), and a group "
        f"has one definition of each class. The call had no effect. {remedy}"
    )


def _name(cls: type) -> tuple[str, str]:
    return cls.__module__, cls.__name__


def _id_for_copy(class_id: str) -> str:
    """Return an ID that no other class has, and from which the sender finds its own class (`original_class`)."""
    return f"{class_id.partition('.')[0]}.{_PROCESS_SALT}{next(_copy_numbers)}"


def _are_unchanged(classes: list[PickledClass]) -> bool:
    """Return whether stored classes can stand for these attributes, and have no sentinels that must be replaced."""
    with suppress(Exception):  # the comparison without the cache then decides
        parts = [ClassParts(*each) for each in classes]
        digests = [definition.digest for definition in definitions_of(classes, parts)]
        stored = [vars(each.cls)[DEFINITION_ATTRIBUTE][-1] for each in classes]
        return digests == stored and not any(each.sentinels for each in parts)
    return False


def _definitions(classes: list[PickledClass]) -> list[Definition]:
    return definitions_of(classes, [ClassParts(*each) for each in classes])


def _sentinel_pairs(classes: Mapping[str, PickledClass], matches: Mapping[str, type | None]) -> list[tuple[Any, Any]]:
    """Pair each sentinel of a pickle's classes with the one that the methods of the stored class compare with."""
    pairs: list[tuple[Any, Any]] = []
    for class_id, match in matches.items():
        if match is not None and (given := ClassParts(*classes[class_id]).sentinels):
            stored = ClassParts(*as_pickled(match)).sentinels
            pairs += [(given[part], stored[part]) for part in given if part in stored]
    return pairs
