"""Let `compare_and_swap` match the enum members that Python 3.11.0 to 3.11.4 have stored.

These versions pickle a member by its name, and all others by its value. A node has no class to translate with, so the
client appends the names and values of the members to the pickle that it expects. Unpicklers ignore what follows it.
"""

from collections.abc import Callable
from contextlib import suppress
from enum import Flag
from types import FunctionType
from typing import Any, Final

from rayraft.machine.hashing.enums import is_default_pickled_enum
from rayraft.machine.pickling.by_value import pickle_with_visitor
from rayraft.util.trailers import make_trailer

type MemberValues = dict[tuple[str, str, str], Any]  # by module, qualified name of the class, and name of the member

MEMBERS_TAG: Final = b"enums\x01"  # of the trailer that has the pickled `MemberValues`


def pickled_member_values(expected: Any, dumps: Callable[[Any], bytes]) -> bytes:
    """Return what to append to the pickle of ``expected``. It is empty if that has no enum member."""
    values: MemberValues = {}

    def visit(part: Any) -> tuple[Any, ...] | None:
        cls = type(part)
        if is_default_pickled_enum(part):
            members = cls.__members__.values() if issubclass(cls, Flag) else [part]
            values.update({(cls.__module__, cls.__qualname__, str(each._name_)): each._value_ for each in members})
        # Pickling one of Ray's handles would keep its actor alive.
        is_skipped = issubclass(cls, (type, FunctionType)) or cls.__module__.startswith("ray.")
        return (object, ()) if is_skipped and part is not object else None

    with suppress(Exception):  # it may need a reducer that only a call has
        pickle_with_visitor(expected, visit)
    return make_trailer(dumps(values), MEMBERS_TAG) if values else b""


def member_builders(values: MemberValues, stub_for: Callable[[str, str], Any]) -> dict[tuple[str, str], Any]:
    """Return replacements for the functions that such pickles call. They build the outline of a member by value."""

    def by_name(cls: Any, name: Any) -> Any:
        key = (*cls.of, name) if isinstance(cls, type) and hasattr(cls, "of") else None
        return cls(values[key]) if key in values else stub_for("builtins", "getattr")(cls, name)

    def combined(flag: Any, other: Any) -> Any:
        return type(flag)(flag.arguments[0] | (other if type(other) is int else other.arguments[0]))

    return {("builtins", "getattr"): by_name, ("_operator", "or_"): combined}
