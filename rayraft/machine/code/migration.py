"""Migrate an object's state to a new class during an upgrade.

The new class may have attributes that the stored state lacks. To find them, one node constructs an instance with the
group's initial arguments and compares the two. A missing attribute with a plain value (a constant, a lock or an empty
container) is included in the upgrade, so it is the same on all nodes. Any other attribute must be set by a migration
hook in the class, which `generate_migration_hook` writes for the user to paste. So must a new attribute
beside one that the class has dropped, because that may be a renaming.
"""

import ast
import inspect
import textwrap
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from types import FunctionType
from typing import Any, NamedTuple

from rayraft.errors import BadConfiguration, StorageError, UpgradeFailed
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.api.decorators import marked_methods, marks_a_command
from rayraft.machine.code.canonical import qualified_class_name
from rayraft.machine.code.classes import LoadedClass, not_loadable_error
from rayraft.machine.code.fingerprint import edited_parts, fingerprint_class
from rayraft.machine.code.functions import function_syntax_tree
from rayraft.machine.code.layout import (
    PYDANTIC_PRIVATE,
    attributes_of,
    declared_attributes,
    is_private_field,
    set_attribute,
    slots_of,
)
from rayraft.machine.code.modules import KEYVALUE_MODULE
from rayraft.machine.code.store_state import ConvertedState, build_converted, needs_conversion
from rayraft.machine.disk.disk_dict import DiskDict, check_class_attributes
from rayraft.machine.hashing.content import state_content
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.machine.pickling.by_value import pickle_with_visitor
from rayraft.machine.pickling.fidelity.identity import Owner
from rayraft.machine.pickling.locks import is_lock_class, reduce_lock, saves_locks
from rayraft.machine.pickling.recursion import dump, dump_object, dumping_state, save_to_bytes
from rayraft.machine.pickling.state import (
    added_attributes,
    has_custom_state,
    has_store_state,
    object_from_state,
    object_state,
    saved_attributes,
    store_base,
)
from rayraft.machine.pickling.unpickling import loads
from rayraft.machine.wire.requests import LATEST_RULES, RECOVERY_RULES, WHOLE_STATE_RULES
from rayraft.util.annotations import signature_of

MIGRATE_HOOK = "__rayraft_migrate__"  # a class method that builds the new object from the old one


class NewAttributes(NamedTuple):
    plain: Mapping[str, str]  # name -> repr of the value
    values: bytes  # the same names with their values, pickled
    others: tuple[str, ...]  # names whose values are not plain


class UnpicklableAttributes(NamedTuple):
    """New attributes that no migration can add, because snapshots would have to save them."""

    names: tuple[str, ...]


NO_NEW_ATTRIBUTES = NewAttributes({}, b"", ())
_UNKNOWN_VALUE = object()  # an attribute's value when the constructor cannot be run


def new_attributes(
    old: Any, loaded: LoadedClass, founding: bytes, rules: int = LATEST_RULES
) -> NewAttributes | UnpicklableAttributes:
    """Return the attributes that the new class's constructor sets but the migrated ``old`` would lack.

    ``old`` is the live object and is not modified. ``founding`` is the pickled initial class with its arguments. The
    objects are compared rather than their states, because ``__getstate__`` may return any form. ``rules`` are those
    that the upgrade would be logged with.

    Raises UpgradeFailed if an attribute would be lost, or may have been renamed.
    """
    cls = loaded.cls
    if MIGRATE_HOOK in vars(cls):
        return NO_NEW_ATTRIBUTES
    if rules < WHOLE_STATE_RULES and needs_conversion(type(old), cls):
        raise UpgradeFailed(
            "a KeyValue can get its own __getstate__ only once every member has run this version of rayraft. Bring "
            "back or remove the absent members, run `rayraft restart` if some are older, and try again"
        )
    with loaded.using_stored_modules():
        made, durable = _constructor_attributes(loaded, founding, old)
    before, same_format = attributes_of(old).keys(), _state_format(cls) == _state_format(type(old))
    _check_renamed_defaults(old, cls, made)
    if same_format and made.keys() <= before:  # avoids copying a large state
        return NO_NEW_ATTRIBUTES
    if has_store_state(cls) or not has_custom_state(cls):  # it saves all its attributes
        unpicklable = [name for name in made if name not in before and not _is_picklable(made[name], loaded)]
        if unpicklable:
            return UnpicklableAttributes(tuple(unpicklable))
    try:
        state, owner = object_state(old), Owner(cls)
        if hasattr(cls, "__setstate__"):  # it may mutate its argument
            state = owner.load(loads, dump_for_upgrade(old, cls), loaded.names)
        carried = _build(type(old), owner, state)
    except MemoryError:
        raise
    except Exception:  # `migrate` fails the same way and reports it
        return NO_NEW_ATTRIBUTES
    missing = made.keys() - attributes_of(carried).keys()
    transient = {name for name in missing - durable if not hasattr(carried, name)}
    if same_format:  # the old class also lacks these after every restart
        transient -= before | declared_attributes(type(old))
    locks = {name for name, value in made.items() if saves_locks(cls) and is_lock_class(type(value))}
    if lost := sorted(transient | ((missing & durable & before) - locks)):
        raise UpgradeFailed(
            f"the new {cls.__name__} would lack {', '.join(lost)}, which it does not restore from the stored state. "
            f"Set the missing attributes in __setstate__, or convert the old object in {MIGRATE_HOOK}(cls, old)"
        )
    new = {name: value for name, value in made.items() if name in missing & durable}
    if not new:
        return NO_NEW_ATTRIBUTES
    dropped = _dropped_attributes(cls, made, before & attributes_of(carried).keys())
    if dropped and not cls.__module__.startswith("rayraft."):  # the built-in classes read all their earlier states
        raise _renamed_error(cls, sorted(new), dropped)
    plain = {
        name: value
        for name, value in new.items()
        if name in locks or (value is not _UNKNOWN_VALUE and _is_constant_or_empty_container(value))
    }
    with loaded.using_stored_modules():
        shown = {name: repr(value)[:80] for name, value in plain.items()}
        values = pickle_with_visitor(plain, reduce_lock) if plain else b""
    return NewAttributes(shown, values, tuple(sorted(new.keys() - plain.keys())))


def _dropped_attributes(cls: type, made: Collection[str], stored: Iterable[str]) -> list[str]:
    """Return the ``stored`` attributes that neither the constructor has ``made`` nor the class provides."""
    provided = {*made, *_class_defaults(cls)}
    return sorted(
        name
        for name in stored
        if name not in provided
        and not name.endswith("__")  # a library's, such as pydantic's
        and not isinstance(inspect.getattr_static(cls, name, None), cached_property)
    )


def _class_defaults(cls: type) -> set[str]:
    """Return the attributes that have a value in the class body, such as ``total = 0``."""
    members = {name: value for base in reversed(cls.__mro__) for name, value in vars(base).items()}
    return {name for name, value in members.items() if not name.startswith("__") and not hasattr(value, "__get__")}


def _check_renamed_defaults(old: Any, cls: type, made: Collection[str]) -> None:
    """Raise UpgradeFailed if the class drops a default that the object has overwritten, and gains another."""
    stored, old_defaults = attributes_of(old).keys(), _class_defaults(type(old))
    added = _class_defaults(cls) - old_defaults - stored - {*made}
    dropped = _dropped_attributes(cls, made, stored & old_defaults)
    if added and dropped and not hasattr(cls, "__setstate__"):  # which may convert it
        raise _renamed_error(cls, sorted(added), dropped)


def _renamed_error(cls: type, added: Sequence[str], dropped: Sequence[str]) -> UpgradeFailed:
    body = [*_attribute_copy_lines(cls, added)]
    if len(added) == len(dropped) == 1:
        body.append(_assignment_line(cls, added[0], f"old.{dropped[0]}"))
        if cls.__dictoffset__:
            body.append(f'new.__dict__.pop("{dropped[0]}", None)')
        advice = "If it was renamed, add this to the class. Otherwise, replace the lines that name the old attribute"
    else:
        body.extend(_assignment_line(cls, name, None) for name in added)
        advice = "Add this to the class, with the old attribute for each renamed one, and initial values for the rest"
    return UpgradeFailed(
        f"the new {cls.__name__} adds {', '.join(added)}, while the stored object has {', '.join(dropped)}, which the "
        f"new __init__ does not set. That data would stay under its old name. {advice}:\n\n{_hook_source(cls, body)}\n"
    )


def dump_for_upgrade(old: Any, cls: type) -> bytes:
    """Pickle the state of ``old`` for an upgrade to ``cls``.

    If that fails, let the ``__getstate__`` of ``cls`` choose the state, so that an upgrade can omit what is in the way.
    """
    try:
        return dump_object(old)
    except MemoryError:
        raise
    except Exception:
        if APPLY_CONTEXT.predates(WHOLE_STATE_RULES) or not has_custom_state(cls):
            raise
    stand_in: Any = object.__new__(cls)
    for name, value in attributes_of(old).items():
        set_attribute(stand_in, name, value)
    if needs_conversion(type(old), cls):
        state = ConvertedState(object_state(stand_in))
        return save_to_bytes(lambda stream: dump(state, stream, (stand_in, old)))
    return dump_object(stand_in, old)


def _build(old: type, owner: Owner, state: Any) -> Any:
    """Build an instance of the ``owner``'s class from the loaded result of `dump_for_upgrade`."""
    if not needs_conversion(old, owner.cls):
        check_state_is_readable(owner.cls, state, TypeError)
        return owner.build(state)
    check_state_is_readable(store_base(owner.cls), state, TypeError)
    try:
        return build_converted(owner, state)
    except ImportError, MemoryError, StorageError:
        raise
    except Exception as error:
        raise TypeError(
            f"the new __getstate__ and __setstate__ cannot copy the stored object ({type(error).__name__}: {error}). "
            f"Correct them, or set the attributes that they need in {MIGRATE_HOOK}(cls, old)"
        ) from error


def _build_old(old: type, owner: Owner, state: Any) -> Any:
    """Build the argument of the migration hook from the loaded result of `dump_for_upgrade`."""
    if not isinstance(state, ConvertedState):
        return object_from_state(old, state, added=owner.added)
    obj: Any = object.__new__(old)
    for name, value in attributes_of(object_from_state(owner.cls, state.state)).items():
        set_attribute(obj, name, value)
    return obj


def _constructor_attributes(loaded: LoadedClass, founding: bytes, old: Any) -> tuple[dict[str, Any], set[str]]:
    """Return the attributes of a new instance, and the names of those that survive a snapshot."""
    try:
        _, args, kwargs = loads(founding, loaded.names)
        with APPLY_CONTEXT.constructing():
            made = loaded.cls(*args, **kwargs)
        attributes = attributes_of(made)
        return attributes, {*attributes_of(object_from_state(loaded.cls, object_state(made))), *added_attributes(made)}
    except Exception:  # the constructor's signature has changed, so inspect its code instead
        never_set = declared_attributes(type(old)) - attributes_of(old).keys()
        names = declared_attributes(loaded.cls) - never_set
        return dict.fromkeys(names, _UNKNOWN_VALUE), names


def _state_format(cls: type) -> tuple[Any, ...]:
    """Return a value that is equal for classes that save and restore their state in the same way."""
    hooks = [getattr(cls, name, None) for name in ("__getstate__", "__setstate__")]
    return *(getattr(hook, "__code__", hook) for hook in hooks), slots_of(cls)


def _is_constant_or_empty_container(value: Any) -> bool:
    if isinstance(value, tuple(PLAIN_TYPES)):
        return True
    if type(value) is tuple:
        return all(map(_is_constant_or_empty_container, value))
    try:
        return len(value) == 0
    except Exception:
        return False


def has_same_migration(old: type, new: type) -> bool:
    """Return whether ``new`` is a version of ``old`` that has kept its migration hook unedited."""
    if old.__name__ != new.__name__ or MIGRATE_HOOK not in vars(old) or MIGRATE_HOOK not in vars(new):
        return False
    before, after = (fingerprint_class(cls, (), {}).parts for cls in (old, new))
    return f"{new.__name__}.{MIGRATE_HOOK}" not in edited_parts(before, after)


def _attribute_digests(obj: Any, owner: Owner) -> dict[str, bytes]:
    """References to the object itself do not count, because its stand-in is empty until the migration has run."""

    def content(value: Any) -> Any:
        return None if value is obj or value is owner.referenced else state_content(value)

    return {name: digest_of(value, content) for name, value in saved_attributes(obj).items()}


def _check_unchanged(before: Mapping[str, bytes], after: Mapping[str, bytes]) -> None:
    if changed := sorted(name for name, digest in before.items() if after.get(name) != digest):
        raise ValueError(
            f"the stored class has the same {MIGRATE_HOOK}, and running it again would change {', '.join(changed)}. "
            "Remove that method. If it should run again, first upgrade to the class without it"
        )


def migrate(
    old: type,
    state: bytes,
    loaded: LoadedClass,
    store_values: Callable[[], None],
    *,
    is_migrated: bool = False,
    is_repeat: bool = False,
) -> list[Any]:
    """Build an instance of the new class from a copy of the old state. Raise UpgradeFailed or ClassNotLoadable.

    ``store_values`` stores the values of DiskDicts that the migration has changed in place. The result is the
    instance, followed by any objects that stand for it in its own state (see `dump_object`). If the state
    ``is_migrated`` already, the migration hook does not run. With ``is_repeat``, it must change no attribute.
    """
    try:
        if APPLY_CONTEXT.predates(RECOVERY_RULES) and not marks_a_command(loaded.cls):  # as an older node refuses it
            raise BadConfiguration(f"{loaded.cls.__name__} has no method marked with @rayraft.command")
        marked_methods(loaded.cls)
        check_class_attributes(loaded.cls)
        owner, aliases, must_stay = Owner(loaded.cls), [], {}
        content = owner.load(loads, state, loaded.names)
        if MIGRATE_HOOK in vars(loaded.cls) and not is_migrated:  # an inherited hook was written for an earlier upgrade
            old_object = _build_old(old, owner, content)
            if is_repeat:
                must_stay = _attribute_digests(old_object, owner)
            new = getattr(loaded.cls, MIGRATE_HOOK)(old_object)
            if owner.referenced is not None:
                aliases = [owner.referenced]
                if hasattr(new, "__dict__"):  # the checks that follow also visit the alias
                    owner.referenced.__dict__ = vars(new)
            if type(new) is not loaded.cls:
                raise TypeError(f"{MIGRATE_HOOK} must return a {loaded.cls.__name__}, not a {type(new).__name__}")
        else:
            new = _build(old, owner, content)
            for name, value in loads(loaded.values, loaded.names).items() if loaded.values else ():
                set_attribute(new, name, value)
        store_values()
        if must_stay:
            _check_unchanged(must_stay, _attribute_digests(new, owner))
        added = {} if APPLY_CONTEXT.predates(WHOLE_STATE_RULES) else added_attributes(new)
        _check_picklable((object_state(new), added), loaded)  # otherwise no snapshot could ever be saved again
    except (ImportError, MemoryError) as error:  # the problem may be specific to this node
        raise not_loadable_error(
            f"the state cannot be migrated to {qualified_class_name(loaded.cls)}", error
        ) from error
    except BaseException as error:
        raise UpgradeFailed(
            f"the state cannot be migrated to {qualified_class_name(loaded.cls)}, so nothing was changed: "
            f"{type(error).__name__}: {error}"
        ) from error
    return [new, *aliases]


def check_state_is_readable(cls: type, state: Any, error: type[Exception]) -> None:
    """Raise ``error`` if a `KeyValue` is about to load the state of a `DiskKeyValue`."""
    reader = getattr(getattr(cls, "__setstate__", None), "__module__", "")
    if reader == KEYVALUE_MODULE and type(state) is tuple and any(type(part) is DiskDict for part in state):
        raise error(
            f"the state is that of a DiskKeyValue, which {cls.__name__} cannot load. Use rayraft.DiskKeyValue, or copy "
            "the items to a new KeyValue with rayraft.iterate"
        )


def _check_picklable(value: Any, loaded: LoadedClass) -> None:
    """Raise the error that pickling ``value`` would raise once the classes of ``loaded`` are installed."""
    names, has_locks = loaded.names, saves_locks(loaded.cls)

    def by_name(obj: Any) -> tuple[Any, ...] | None:
        is_own = isinstance(obj, (type, FunctionType)) and names.get((obj.__module__, obj.__qualname__)) is obj
        if is_own:
            return str, (obj.__qualname__,)
        return reduce_lock(obj) if has_locks else None

    with dumping_state():
        pickle_with_visitor(value, by_name)


def _is_picklable(value: Any, loaded: LoadedClass) -> bool:
    try:
        with loaded.using_stored_modules():
            _check_picklable(value, loaded)
    except MemoryError:
        raise
    except Exception:
        return False
    return True


def generate_migration_hook(cls: type, others: Collection[str]) -> str:
    """Return the source of a migration method that sets the new attributes ``others`` as ``__init__`` does."""
    written = _init_assignments(cls)
    assignments = [_assignment_line(cls, name, written.get(name)) for name in others]
    return _hook_source(cls, [*_attribute_copy_lines(cls, others), *assignments])


def _hook_source(cls: type, statements: Iterable[str]) -> str:
    # The state of a `KeyValue` lacks the attributes of a subclass, and the new class may save it in another form.
    reload = [] if store_base(cls) is None else ["new.__setstate__(new.__getstate__())"]
    body = ["new = cls.__new__(cls)", *statements, *reload, "return new"]
    lines = ["@classmethod", f"def {MIGRATE_HOOK}(cls, old):", *(f"    {line}" for line in body)]
    return textwrap.indent("\n".join(lines), "    ")


def _attribute_copy_lines(cls: type, others: Collection[str]) -> Iterator[str]:
    """Yield the source lines of a generated migration method that copy the old object's attributes."""
    if hasattr(cls, "__setstate__") and hasattr(cls, "__getstate__") and store_base(cls) is None:
        yield "new.__setstate__(old.__getstate__())"
        return
    if cls.__dictoffset__:
        yield "new.__dict__.update(old.__dict__)"
    yield from (_assignment_line(cls, name, f"old.{name}") for name in slots_of(cls) if name not in others)


def _assignment_line(cls: type, name: str, code: str | None) -> str:
    """Return the source line of a generated migration method that sets an attribute to ``code`` or a placeholder."""
    value, comment = code or "...", "" if code else "  # the value for the stored data"
    if is_private_field(cls, name):
        name, value = PYDANTIC_PRIVATE, f'{{**(new.{PYDANTIC_PRIVATE} or {{}}), "{name}": {value}}}'
    if inspect.getattr_static(cls, "__setattr__") is object.__setattr__:
        return f"new.{name} = {value}{comment}"
    return f'object.__setattr__(new, "{name}", {value}){comment}'


def _init_assignments(cls: type) -> dict[str, str]:
    """Return the source of each value that ``__init__`` assigns to an attribute, with `self` renamed to `new`.

    Values that depend on the constructor's arguments are omitted.
    """
    constructor = inspect.getattr_static(cls, "__init__")
    own, *others = signature_of(constructor).parameters
    assignments: dict[str, str] = {}
    for node in ast.walk(function_syntax_tree(constructor)):
        if not isinstance(node, (ast.Assign, ast.AnnAssign)) or node.value is None:
            continue
        used = [each for each in ast.walk(node.value) if isinstance(each, ast.Name)]
        if any(name.id in others for name in used):
            continue
        for name in used:
            name.id = "new" if name.id == own else name.id
        for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
            if isinstance(target, ast.Attribute) and ast.unparse(target.value) == own:
                assignments[target.attr] = ast.unparse(node.value)
    return assignments
