"""Explain an upgrade that fails because an enum has lost a member that is stored."""

from collections.abc import Mapping
from enum import Enum, Flag
from typing import Any

from rayraft.machine.code.layout import attributes_of
from rayraft.machine.pickling.unpicklable import path_to


def member_behind(error: BaseException, old: type, new: type) -> Enum | None:
    """Return the member of ``old`` that has caused ``error``, because ``new`` does not accept its value."""
    if not (issubclass(old, Enum) and issubclass(new, Enum)):
        return None
    causes = set()
    cause: BaseException | None = error
    while cause is not None:
        causes.add(str(cause))
        cause = cause.__cause__
    members = [*old, *old._value2member_map_.values()]  # the latter has the combinations of flags
    return next((each for each in members if _rejection(new, each.value) in causes), None)


def _rejection(enum: type[Enum], value: Any) -> str | None:
    try:
        enum(value)
    except Exception as error:  # `_missing_` may raise anything
        return str(error)
    return None


def place_of(member: Enum, obj: Any) -> str:
    found = path_to(member, attributes_of(obj), obj)
    return "the state" if found is None else found[1]


def describe_removal(member: Enum, new: type[Enum]) -> str:
    """Return the end of a sentence about a place that holds ``member``, and code for all members that are gone."""
    old = type(member)
    gone = [each for each in old if _rejection(new, each.value)]
    problem = f"contains {old.__name__}.{member.name}, but the new {new.__name__} has no member for {member.value!r}"
    if renames := _likely_renames(gone, old, new):
        pairs = ", and ".join(f"{before.name} is now {after}" for before, after in renames.items())
        lines = ["@classmethod", "def _missing_(cls, value):"]
        for before, after in renames.items():
            lines += f"    if value == {before.value!r}:", f"        return cls.{after}"
        lines.append("    return super()._missing_(value)")
        remedy = f"If {pairs}, add the code below to {new.__name__} and keep it. Otherwise keep the old members"
    else:
        lines = [f"{each.name} = {each.value!r}" for each in gone]
        remedy = f"First replace or remove such values with a command, or keep this in {new.__name__}"
    return f"{problem}. {remedy}:\n\n" + "".join(f"    {line}\n" for line in lines)


def _likely_renames(gone: list[Enum], old: type[Enum], new: type[Enum]) -> Mapping[Enum, str]:
    """Give each member a new one of its own, because two keys of a dict must not become equal."""
    added = [each.name for each in new if _rejection(old, each.value)]
    if len(added) < len(gone) or issubclass(old, Flag):
        return {}
    others = (name for name in added if name not in {each.name for each in gone})
    return {each: each.name if each.name in added else next(others) for each in gone}
