"""Find the class that takes over the objects of each stored class in an upgrade.

A node lists the names under which it may hold objects, the client matches each with a class of its own, and the result
is packed with the new class, so that every node and every replay uses the same one. This module refuses nothing: the
dry run (`rayraft.machine.code.compatibility`) does that if an object is left without a class.
"""

import sys
from collections.abc import Iterable, Mapping
from types import ModuleType
from typing import Any, NamedTuple

from rayraft.machine.code.canonical import canonical_classes
from rayraft.machine.code.class_parts import ClassParts, as_pickled
from rayraft.machine.code.classes import LoadedClass, code_of
from rayraft.machine.code.fingerprint import code_digest
from rayraft.machine.code.former_names import ModuleAndName, class_key, classes_by_former_name, former_names
from rayraft.machine.code.layout import declared_attributes
from rayraft.machine.code.modules import MAIN_MODULE, is_user_module
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.pickling.unpickling import ShippedClasses, unpickled_globals
from rayraft.machine.user_class import without_ray_remote
from rayraft.util.annotations import annotations_of


class StoredClasses(NamedTuple):
    """What a client must know about a group's classes. It is sent as a plain tuple."""

    group_module: str  # that of the group's class
    in_modules: frozenset[ModuleAndName]  # the classes of the stored modules
    aliases: dict[ModuleAndName, ModuleAndName]  # the current name for each former one
    in_scripts: dict[str, str]  # by name: the `definition_digest` if the class is stored with the group's, or else ""
    in_code: frozenset[ModuleAndName] = frozenset()  # the classes that the group's class refers to
    of_arguments: frozenset[tuple[str, bytes]] = frozenset()  # the `_argument_version` of each class that calls stored


def definition_digest(cls: type) -> str:
    """Return a hash of a class's own methods, fields and members."""
    return digest_of((code_digest(cls, with_annotations=False), _layout(cls))).hex()


def _layout(cls: type) -> tuple[list[str], ...]:
    members = [f"{name}={member._value_!r}" for name, member in getattr(cls, "_member_map_", {}).items()]
    return members, [*annotations_of(cls)], [*vars(cls).get("__slots__", ())]


def _with_nested(values: Iterable[Any]) -> list[type]:
    """Return the classes among ``values`` and those defined inside them, each once."""
    classes = [*{id(each): each for each in map(without_ray_remote, values) if isinstance(each, type)}.values()]
    seen = set(map(id, classes))
    for cls in classes:  # grows during iteration
        for name, member in vars(cls).items():
            is_nested = isinstance(member, type) and (member.__module__, member.__name__) == (cls.__module__, name)
            if is_nested and id(member) not in seen:
                seen.add(id(member))
                classes.append(member)
    return classes


def shipped_classes(names: ShippedClasses) -> list[type]:
    """Return the classes that were shipped by value or are defined in the stored modules."""
    overlay = names.overlay
    defined = () if overlay is None else _with_nested(overlay.module_globals())
    return _with_nested([*names.values(), *(cls for cls in defined if overlay and cls.__module__ in overlay.sources)])


def was_unpickled(cls: type) -> bool:
    """Return whether a state or a call has brought a module's class into this process, so that it may have objects."""
    return class_key(cls) in unpickled_globals and not cls.__module__.startswith("rayraft.")


def classes_in_modules(modules: Iterable[str]) -> list[type]:
    """Return the classes that these modules define, as this process has imported them."""
    return _classes_of(sys.modules[name] for name in modules if name in sys.modules and name != MAIN_MODULE)


def list_stored_classes(loaded: LoadedClass, others: list[type]) -> StoredClasses:
    """List a node's classes without traversing its state. Some of them may have no objects."""
    if loaded.cls.__module__.startswith("rayraft."):  # these keep users' values pickled
        return StoredClasses(loaded.cls.__module__, frozenset(), {}, {})
    names, shipped = loaded.names, shipped_classes(loaded.names)
    in_scripts = {cls.__name__: "" for cls in (*canonical_classes(), *others) if cls.__module__ == MAIN_MODULE}
    in_scripts |= {name: definition_digest(cls) for (module, name), cls in names.items() if module == MAIN_MODULE}
    aliases = {
        name: class_key(cls) for name, cls in names.items() if name[1] != cls.__name__ or name[0] != cls.__module__
    }
    return StoredClasses(
        loaded.cls.__module__,
        frozenset(class_key(cls) for cls in shipped if cls.__module__ != MAIN_MODULE),
        aliases,
        {name: digest for name, digest in in_scripts.items() if (MAIN_MODULE, name) not in aliases},
        frozenset(map(class_key, code_of(loaded.cls)[0])),
        frozenset(_argument_version(cls) for cls in others if cls.__module__ == MAIN_MODULE),
    )


def _argument_version(cls: type) -> tuple[str, bytes]:
    return cls.__name__, ClassParts(*as_pickled(cls)).digest()


def find_successors(cls: type, stored: StoredClasses) -> dict[ModuleAndName, type]:
    """Return this process's class for each stored name that the code of ``cls`` does not resolve by itself."""
    by_value, modules = code_of(cls)
    in_modules = classes_in_modules(modules)
    resolved = former_names([*by_value, *in_modules]) | {class_key(each): each for each in (*in_modules, *by_value)}
    script = [*vars(sys.modules[MAIN_MODULE]).values()]
    imported = _classes_of(each for each in script if isinstance(each, ModuleType) and is_user_module(each.__name__))
    in_driver = _with_nested([*script, *imported])
    has_left_script = stored.group_module == MAIN_MODULE != cls.__module__
    added = [each for each in by_value if each.__module__ == MAIN_MODULE and each.__name__ not in stored.in_scripts]

    def is_left_over(old: type) -> bool:
        """A notebook keeps a renamed class under its old name, with the classes that it used at that time."""
        may_be_renamed = class_key(old) in stored.in_code and any(_fields(old) <= _fields(new) for new in added)
        used = [each for each in code_of(old)[0] if each.__module__ == MAIN_MODULE]
        return may_be_renamed or any(_is_redefined(each, used) for each in used)

    def successor(name: ModuleAndName) -> type | None:
        if (known := resolved.get(name) or _declared_successor(name)) is not None:
            return known
        if name[0] != MAIN_MODULE:
            return _attribute(sys.modules.get(name[0]), name[1])
        shipped, local = (
            [each for each in classes if each.__name__ == name[1] and class_key(each) not in stored.in_modules]
            for classes in (in_modules, in_driver)
        )
        unmoved = [each for each in local if each.__module__ == MAIN_MODULE]
        if has_left_script and shipped:  # a notebook still has the definitions that were copied to the module
            return _only([*shipped, *(each for each in unmoved if _layout(each) != _layout(shipped[0]))])
        if unmoved:
            return _only([each for each in unmoved if not is_left_over(each)])
        return _only([*shipped, *(each for each in local if is_user_module(each.__module__))])

    current = {(MAIN_MODULE, name): (MAIN_MODULE, name) for name in stored.in_scripts} | stored.aliases
    current |= {name: name for name in stored.in_modules if "." in name[1] and _declared_successor(name)}
    found = {name: successor(now) for name, now in sorted(current.items()) if name not in resolved}
    return {name: each for name, each in found.items() if each is not None}


def _is_redefined(cls: type, used: list[type]) -> bool:
    """Return whether the script has a later definition. Methods use that one, so ``used`` may have both."""
    current = _attribute(sys.modules[MAIN_MODULE], cls.__qualname__) or cls
    # The methods of a dataclass with slots refer to a namesake without them.
    is_namesake = current in used and "__slots__" in vars(current) and "__slots__" not in vars(cls)
    return current is not cls and not is_namesake


def changed_classes(stored: StoredClasses, successors: Mapping[ModuleAndName, type]) -> list[str]:
    """Return the script classes that have moved or were edited, among those that the group's class does not use."""

    def has_changed(name: str, new: type) -> bool:
        if class_key(new) != (MAIN_MODULE, name) or stored.in_scripts[name] not in ("", definition_digest(new)):
            return True
        return name in dict(stored.of_arguments) and _argument_version(new) not in stored.of_arguments

    current = {name: successors.get((MAIN_MODULE, name)) for name in sorted(stored.in_scripts)}
    return [name for name, new in current.items() if new is not None and has_changed(name, new)]


def _fields(cls: type) -> set[str]:
    return {*declared_attributes(cls), *getattr(cls, "_member_map_", ())}


def _classes_of(modules: Iterable[ModuleType]) -> list[type]:
    return [
        cls for module in modules for cls in _with_nested(vars(module).values()) if cls.__module__ == module.__name__
    ]


def _only(candidates: list[type]) -> type | None:
    return candidates[0] if len(set(map(id, candidates))) == 1 else None


def _attribute(owner: Any, path: str) -> type | None:
    for name in path.split("."):
        owner = getattr(owner, name, None)
    return owner if isinstance(owner, type) else None


def _declared_successor(name: ModuleAndName) -> type | None:
    """Return the class that `renamed_from` names for a class, directly or through the class that encloses it."""
    dotted = {".".join(former): cls for former, cls in classes_by_former_name.items()}
    if (declared := dotted.get(".".join(name))) is not None:
        return declared
    if name[0] == MAIN_MODULE:  # nodes do not know which class enclosed it
        prefix, suffix = f"{MAIN_MODULE}.", f".{name[1]}"
        return _only([cls for former, cls in dotted.items() if former.startswith(prefix) and former.endswith(suffix)])
    outer, _, own = name[1].rpartition(".")
    return _attribute(_declared_successor((name[0], outer)), own) if outer else None
