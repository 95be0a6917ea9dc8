"""Pickle the annotations of a script's classes and functions, which Python evaluates lazily.

By itself, cloudpickle fails on a function whose annotations use an undefined name, drops those of a class unless
something has read them, and pickles a forward reference with all the globals of its module. It also pickles a ``type``
alias, a ``NewType`` or a parameter such as ``**P`` by name, which a node cannot look up. Stored pickles name
`make_alias` and `set_alias_value`.
"""

import dis
import typing
from annotationlib import Format, call_evaluate_function
from contextlib import ContextDecorator
from types import CodeType, FunctionType, GetSetDescriptorType
from typing import Any

from rayraft.machine.pickling import cloudpickle_private
from rayraft.util.annotations import annotations_of

_COPIED_ATTRIBUTES = "__qualname__", "__module__", "__doc__", "__kwdefaults__", "__dict__"


def with_evaluated_annotations(function: FunctionType) -> FunctionType:
    """Return a copy of a function whose annotations have forward references for undefined names.

    Assigning them to the function itself would keep the names undefined for the rest of the program.
    """
    twin = FunctionType(
        function.__code__, function.__globals__, function.__name__, function.__defaults__, function.__closure__
    )
    for name in _COPIED_ATTRIBUTES:
        setattr(twin, name, getattr(function, name))
    twin.__annotations__ = annotations_of(function)
    return twin


def reduce_class(cls: type) -> Any:
    """Like `reduce_class_by_value`, but return NotImplemented for a class that a reader can import."""
    return _with_annotations(cls, cloudpickle_private.class_reduce(cls))


def reduce_class_by_value(cls: type) -> Any:
    """Return cloudpickle's reduction of a class, with its annotations."""
    return _with_annotations(cls, cloudpickle_private.dynamic_class_reduce(cls))


def _with_annotations(cls: type, reduced: Any) -> Any:
    if is_class_by_value(reduced):
        _, _, (attributes, _), *_ = reduced
        attributes.pop("__annotations_cache__", None)
        annotations = annotations_of(cls)
        if annotations and type(annotations) is dict:  # a metaclass has a descriptor
            attributes["__annotations__"] = annotations
    return reduced


def is_class_by_value(reduced: Any) -> bool:
    """Return whether cloudpickle has reduced a class by value. The last item of a full tuple sets the state."""
    return type(reduced) is tuple and reduced[-1] is cloudpickle_private.class_setstate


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


def _reduce_type_variable(variable: Any) -> Any:
    try:
        return cloudpickle_private.typevar_reduce(variable)
    except NameError:  # only type checkers can know its bound or constraints
        arguments = variable.__name__, None, (), False, False, cloudpickle_private.tracker_id(variable)
        return cloudpickle_private.make_typevar, arguments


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
    """Create an alias without its value, which may refer to the alias.

    Only a ``type`` statement evaluates its value later, but it cannot take existing parameters. So the statement is
    compiled without any, and then made to load ``parameters`` where it loads None.
    """
    code = compile("type Alias = value", "<type alias>", "exec")
    _resume, load_name, load_none, *_ = dis.get_instructions(code)
    # Python 3.15 takes the alias's qualified name from the code that evaluates it.
    constants = [each.replace(co_qualname=name) if type(each) is CodeType else each for each in code.co_consts]
    bytecode = bytearray(code.co_code)
    for position, load in enumerate((load_name, load_none), len(constants)):
        bytecode[load.offset : load.offset + 2] = dis.opmap["LOAD_CONST"], position
    variables: dict[str, Any] = {"__name__": module}
    exec(code.replace(co_code=bytes(bytecode), co_consts=(*constants, name, parameters)), variables)
    return variables.pop("Alias")


def set_alias_value(alias: Any, state: tuple[Any]) -> None:
    """Define the variable that an alias from `make_alias` evaluates."""
    alias.evaluate_value.__globals__["value"] = state[0]


TYPE_HINT_REDUCERS: dict[Any, Any] = {
    typing.TypeAliasType: _reduce_alias,
    typing.NewType: _reduce_new_type,
    typing.TypeVar: _reduce_type_variable,
    typing.TypeVarTuple: _reduce_parameter,
    typing.ParamSpec: _reduce_parameter,
    typing.ParamSpecArgs: lambda args: (getattr, (args.__origin__, "args")),
    typing.ParamSpecKwargs: lambda kwargs: (getattr, (kwargs.__origin__, "kwargs")),
    typing.ForwardRef: _reduce_forward_reference,
    GetSetDescriptorType: _reduce_descriptor,
}
