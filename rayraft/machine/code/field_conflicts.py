"""Find changes to a class after which its pickles still load, but with values in the wrong fields or members."""

from __future__ import annotations

import dataclasses
from enum import EnumMeta


def layout_conflict(old: type, new: type) -> str:
    """Return how objects that were pickled with ``old`` would be misread by ``new``, or an empty string."""
    if isinstance(old, EnumMeta) and isinstance(new, EnumMeta):
        return _enum_conflict(old, new)
    before, after = _positional_fields(old), _positional_fields(new)
    if after is None:  # it cannot load positions, or has its own ``__setstate__``
        return ""
    if before is None:
        is_by_name = not hasattr(old, "__setstate__") and not issubclass(new, tuple)
        return "whose stored fields would be misread with slots=True. Remove slots=True" if is_by_name else ""
    for position, name in enumerate(before):
        if name in after and after.index(name) != position:
            return f"whose fields are stored by position, but {name} has moved. Keep their order, and add new ones last"
    return ""


def narrows(old: type, new: type) -> bool:
    """Return whether ``new`` lacks an enum value, or has a tuple length, that objects of ``old`` may not fit."""
    if isinstance(old, EnumMeta):
        values = [{repr(each.value) for each in getattr(cls, "__members__", {}).values()} for cls in (old, new)]
        return not values[0] <= values[1]
    before, after = len(getattr(old, "_fields", ())), len(getattr(new, "_fields", ()))
    return issubclass(old, tuple) and not after - len(getattr(new, "_field_defaults", ())) <= before <= after


def _positional_fields(cls: type) -> list[str] | None:
    """Return the fields of a class whose pickles hold only their values, in order."""
    if issubclass(cls, tuple) and hasattr(cls, "_fields"):
        return list(cls._fields)
    # The dataclass decorator adds this method to a frozen class with slots.
    is_generated = getattr(getattr(cls, "__setstate__", None), "__name__", "") == "_dataclass_setstate"
    return [field.name for field in dataclasses.fields(cls)] if is_generated and dataclasses.is_dataclass(cls) else None


def _enum_conflict(old: EnumMeta, new: EnumMeta) -> str:
    before, after = ({name: each.value for name, each in cls.__members__.items()} for cls in (old, new))  # type: ignore[var-annotated]
    for name, value in before.items():
        if name in after and repr(after[name]) != repr(value):
            for other, taken in after.items():
                if repr(taken) == repr(value):
                    return (
                        f"whose members are stored by value, but {value!r} has changed from {name} to {other}. Keep "
                        "the values, and with auto() add new members last"
                    )
    return ""
