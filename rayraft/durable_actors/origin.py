"""The record of the class and the constructor arguments that a state comes from, and the checks against it."""

import pickle
from collections.abc import Callable, Mapping
from types import MethodType
from typing import Any

import msgspec

from rayraft.durable_actors.formats.durable_class import class_in_description
from rayraft.durable_actors.layout import Owner
from rayraft.durable_actors.store import ActorStore
from rayraft.errors import BadConfiguration
from rayraft.machine.code.former_names import former_names
from rayraft.machine.code.initial_arguments import PlainArguments, concealed, differing_parameters, plain_arguments
from rayraft.machine.code.modules import MAIN_MODULE
from rayraft.machine.hashing.content import state_content
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.pickling.arguments import PICKLE_PROTOCOL

ORIGIN_KEY = "origin"
Digests = dict[str, bytes]  # by attribute; empty for a value that cannot be hashed


class Origin(msgspec.Struct):
    """It is stored as JSON."""

    classes: list[str]  # see `_own_classes`; each is "module.Name"
    arguments: bytes = b""  # the pickled fields of `PlainArguments`, concealed; empty if they are unknown
    initial: Digests = {}  # of the saved attributes, as `__init__` made them from those arguments


class Arguments:
    """The plain arguments of the running constructor."""

    def __init__(self, actor: Any, constructor: Callable[..., Any], args: Any, kwargs: Mapping[str, Any]) -> None:
        bound = MethodType(constructor, actor)
        try:
            self.given = concealed(plain_arguments(bound, args, kwargs))
            self.defaults = concealed(plain_arguments(bound, (), {}))
        except TypeError, ValueError:  # a decorator has changed the signature, or there is none
            self.given = self.defaults = PlainArguments({}, [])


def digests_of(values: Mapping[str, Any], actor: Any) -> Digests:
    def digest(value: Any) -> bytes:
        try:
            return digest_of(value, lambda part: None if part is actor else state_content(part))
        except Exception:
            return b""

    return {name: digest(value) for name, value in values.items()}


def stored_origin(keys: Mapping[str, bytes], owner: Owner | None) -> Origin | None:
    if ORIGIN_KEY in keys:
        return msgspec.json.decode(keys[ORIGIN_KEY], type=Origin)
    name = class_in_description(owner.description) if owner is not None else ""
    return Origin([f"{MAIN_MODULE}.{name}"]) if name else None


def new_origin(actor: Any, arguments: Arguments, initial: Digests) -> Origin:
    classes = [*dict.fromkeys(f"{cls.__module__}.{cls.__name__}" for cls in _own_classes(type(actor)))]
    pickled = pickle.dumps(tuple(arguments.given), PICKLE_PROTOCOL)
    return Origin(classes, pickled, initial)


def check_class(stored: Origin, actor: Any, store: ActorStore) -> None:
    classes = _own_classes(type(actor))
    names = [*((cls.__module__, cls.__name__) for cls in classes), *former_names(classes)]
    if not any(_is_same_class(recorded, *name) for recorded in stored.classes for name in names):
        raise BadConfiguration(
            f"{store} belongs to the class {stored.classes[0]}, not {'.'.join(names[0])}, so this actor has not "
            "started. Give each class its own name or key=. If this class is the successor of that one, decorate it "
            f'with @rayraft.renamed_from("{stored.classes[0]}"). To discard the state, run: {store.delete_command}'
        )


def _is_same_class(recorded: str, module: str, name: str) -> bool:
    """A script or notebook may hold the class of any module."""
    recorded_module, _, recorded_name = recorded.rpartition(".")
    return recorded_name == name and (recorded_module == module or MAIN_MODULE in (recorded_module, module))


def _own_classes(cls: type) -> list[type]:
    """Return the user's class. If its body is empty, it only carries a decorator, so its base follows."""
    classes: list[type] = []
    for base in cls.__mro__[1:-1]:  # the first has the wrappers, and the last is `object`
        if "__wrapped__" in vars(base):  # from `serve.ingress`
            continue
        classes.append(base)
        if len(base.__bases__) > 1 or any(_is_written(name, member) for name, member in vars(base).items()):
            break
    return classes


def _is_written(name: str, member: Any) -> bool:
    """Return whether a member comes from the body of its class, and not from Python or a decorator of rayraft."""
    if name.startswith("__"):
        return callable(member) and name not in ("__new__", "__annotate_func__")
    return name != "_abc_impl"


def overridden_arguments(stored: Origin, arguments: Arguments, initial: Digests, restored: Mapping[str, Any]) -> str:
    """Describe the changed arguments, if ``__init__`` has given other values to attributes that are restored."""
    if not stored.arguments:
        return ""
    changed = differing_parameters(PlainArguments(*pickle.loads(stored.arguments)), arguments.given, arguments.defaults)
    replaced = [name for name in initial if name in restored and initial[name] != (stored.initial.get(name) or None)]
    if not changed or not replaced:
        return ""
    return f"changed: {', '.join(changed)}; replaced: {', '.join(f'self.{name}' for name in replaced)}"
