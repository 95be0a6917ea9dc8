"""Pickle the annotations of a script's classes and functions, which Python evaluates lazily.

By itself, cloudpickle fails on a function whose annotations use an undefined name, drops those of a class unless
something has read them, and pickles a forward reference with all the globals of its module. It also pickles a ``type``
alias, a ``NewType`` or a parameter such as ``**P`` by name, which a node cannot look up. Stored pickles name
`make_alias` and `set_alias_value`.
"""

import ctypes
import typing
from annotationlib import Format, call_evaluate_function
from collections.abc import Callable
from contextlib import ContextDecorator
from functools import partial
from types import FunctionType, GetSetDescriptorType
from typing import Any

import cloudpickle

from rayraft.machine.pickling import cloudpickle_private
from rayraft.util.annotations import annotations_of
from rayraft.util.redirect import replace_reference

_COPIED_ATTRIBUTES = "__qualname__", "__module__", "__doc__", "__kwdefaults__", "__dict__"


def _function_state(original: Callable[[Any], Any], function: FunctionType) -> Any:
    try:
        return original(function)
    except Exception:
        if getattr(function, "__annotate__", None) is None:
            raise
    # Assigning to the function itself would keep the names undefined for the rest of the program.
    twin = FunctionType(
        function.__code__, function.__globals__, function.__name__, function.__defaults__, function.__closure__
    )
    for name in _COPIED_ATTRIBUTES:
        setattr(twin, name, getattr(function, name))
    twin.__annotations__ = annotations_of(function)
    return original(twin)


def _class_state(original: Callable[[Any], Any], cls: type) -> Any:
    annotations = annotations_of(cls)
    attributes, slots = original(cls)
    attributes.pop("__annotations_cache__", None)
    if annotations and type(annotations) is dict:  # a metaclass has a descriptor
        attributes["__annotations__"] = annotations
    return attributes, slots


def _reduce_descriptor(descriptor: GetSetDescriptorType) -> tuple[Any, ...]:
    """Pickle an item of a class's namespace, which the ``__annotate__`` of a method refers to.

    Since Python 3.15, all classes share the descriptors ``__dict__`` and ``__weakref__``. They name `object` as their
    owner, which lacks them, so any plain class stands in for it.
    """
    owner = descriptor.__objclass__
    return getattr, (ContextDecorator if owner is object else owner, descriptor.__name__)


def _reduce_forward_reference(reference: Any) -> tuple[Any, ...]:
    text = getattr(reference, "__resolved_str__", reference.__forward_arg__)
    slots = {name: getattr(reference, name) for name in ("__forward_module__", "__forward_is_class__")}
    return typing.ForwardRef, (text,), (None, slots)


def _alias_value(alias: Any) -> Any:
    """Return the value of an alias, or a stand-in if it uses an undefined name."""
    try:
        return alias.__value__
    except NameError:
        return call_evaluate_function(alias.evaluate_value, Format.STRING)


def _type_variable_parts(original: Callable[[Any], Any], variable: Any) -> Any:
    try:
        return original(variable)
    except NameError:  # only type checkers can know its bound or constraints
        return variable.__name__, None, (), False, False, cloudpickle_private.tracker_id(variable)


def is_importable(value: Any) -> bool:
    """Return whether a reader can import this very object by its name."""
    found = cloudpickle_private.lookup_module_and_name(value, getattr(value, "__qualname__", value.__name__))
    return found is not None and bool(cloudpickle_private.should_pickle_by_reference(found[0]))


def _reduce_parameter(parameter: Any) -> str | tuple[Any, ...]:
    return str(parameter.__name__) if is_importable(parameter) else (type(parameter), (parameter.__name__,))


def _reduce_new_type(new_type: Any) -> str | tuple[Any, ...]:
    if is_importable(new_type):
        return str(new_type.__qualname__)
    return typing.NewType, (new_type.__qualname__, new_type.__supertype__), vars(new_type)


def _reduce_alias(alias: Any) -> str | tuple[Any, ...]:
    if is_importable(alias):
        return str(alias.__name__)
    arguments = alias.__module__, alias.__name__, alias.__type_params__
    return make_alias, arguments, (_alias_value(alias),), None, None, set_alias_value


def make_alias(module: str, name: str, parameters: tuple[Any, ...]) -> Any:
    """Create an alias without its value, which may refer to the alias. It takes its module from the calling code."""
    make = partial(typing.TypeAliasType, name, object(), type_params=parameters)
    return eval("make()", {"__name__": module, "make": make})


def set_alias_value(alias: Any, state: tuple[Any]) -> None:
    """Replace the placeholder from `make_alias`. Python has no API for this."""
    addresses = range(id(alias), id(alias) + type(alias).__basicsize__, ctypes.sizeof(ctypes.c_void_p))
    [address] = (each for each in addresses if ctypes.c_void_p.from_address(each).value == id(alias.__value__))
    replace_reference(address, state[0])


def register_type_hints() -> None:
    """Extend cloudpickle, but not pickle."""
    reducers = cloudpickle.Pickler.dispatch_table
    reducers[typing.TypeAliasType] = _reduce_alias
    reducers[typing.NewType] = _reduce_new_type
    reducers[typing.ParamSpec] = reducers[typing.TypeVarTuple] = _reduce_parameter
    reducers[typing.ParamSpecArgs] = lambda args: (getattr, (args.__origin__, "args"))
    reducers[typing.ParamSpecKwargs] = lambda kwargs: (getattr, (kwargs.__origin__, "kwargs"))
    cloudpickle_private.wrap_helper("_decompose_typevar", _type_variable_parts)
    reducers[typing.ForwardRef] = _reduce_forward_reference
    reducers[GetSetDescriptorType] = _reduce_descriptor
    cloudpickle_private.wrap_helper("_function_getstate", _function_state)
    cloudpickle_private.wrap_helper("_class_getstate", _class_state)
