"""Read and set the attributes of an object wherever its class keeps them: ``__dict__``, slots or pydantic's dicts."""

import contextlib
import copyreg
import dataclasses
from collections.abc import Mapping
from typing import Any

from rayraft.machine.code.functions import assigned_attributes

PYDANTIC_PRIVATE, _PYDANTIC_EXTRA = "__pydantic_private__", "__pydantic_extra__"


def slots_of(cls: type) -> list[str]:
    return list(copyreg._slotnames(cls))  # type: ignore[attr-defined]


def is_private_field(cls: type, name: str) -> bool:
    """Return whether ``name`` is a private attribute of a pydantic model."""
    return name in getattr(cls, "__private_attributes__", ())


def attributes_of(obj: Any) -> dict[str, Any]:
    """Return the instance attributes of ``obj``, bypassing ``__getstate__``."""
    attributes = dict(getattr(obj, "__dict__", {}))
    for name in slots_of(type(obj)):
        with contextlib.suppress(AttributeError):
            attributes[name] = object.__getattribute__(obj, name)
    if attributes.get(_PYDANTIC_EXTRA) is None:  # a model that starts to allow extra fields needs a dict here
        attributes.pop(_PYDANTIC_EXTRA, None)
    private = attributes.pop(PYDANTIC_PRIVATE, None) or {}
    return {**attributes.get(_PYDANTIC_EXTRA, {}), **attributes, **private}


def set_attribute(obj: Any, name: str, value: Any) -> None:
    """Set an attribute without running validators, even on a frozen object."""
    if is_private_field(type(obj), name):
        name, value = PYDANTIC_PRIVATE, {**(getattr(obj, PYDANTIC_PRIVATE) or {}), name: value}
    object.__setattr__(obj, name, value)


def fields_with_own_value(attributes: Mapping[str, Any]) -> set[str]:
    """Return the fields of a dataclass that every instance has, so that the class attribute is only a default."""
    fields = attributes.get("__dataclass_fields__", {})
    instance_field = vars(dataclasses)["_FIELD"]  # as opposed to a ClassVar
    return {name for name, field in fields.items() if field.init and field._field_type is instance_field}


def declared_attributes(cls: type) -> set[str]:
    """Return the attributes that ``cls`` declares as fields or assigns in its constructor, without running it."""
    names = {field.name for field in getattr(cls, "__attrs_attrs__", ())}
    if dataclasses.is_dataclass(cls):
        names.update(field.name for field in dataclasses.fields(cls))
    if hasattr(cls, "__private_attributes__"):
        names.update(getattr(cls, "model_fields", ()), cls.__private_attributes__)
    for base in cls.__mro__:
        if (code := getattr(vars(base).get("__init__"), "__code__", None)) is not None:
            names.update(assigned_attributes(code))
            if "__init__" not in code.co_names:  # it does not call a base constructor
                break
    return names
