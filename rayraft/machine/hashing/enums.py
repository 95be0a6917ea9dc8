"""Hash enum members by value, however this Python pickles them.

Python 3.11.0 to 3.11.4 pickle members by name, and other versions by value. Stored hashes may follow the pickle,
so they are in either form.
"""

from enum import Enum
from typing import Any

from rayraft.machine.class_cache import cache_per_class

# The reducers that the `enum` module installs by itself. One that a class has chosen is the same in every version.
_DEFAULT_REDUCERS = frozenset({"__reduce_ex__", "_reduce_ex_by_name", "_reduce_ex_by_global_name"})


def is_default_pickled_enum(value: Any) -> bool:
    """Return whether a value is an enum member whose pickle depends on the version of Python."""
    if not issubclass(type(value), Enum):
        return False
    reducer = type(value).__reduce_ex__
    return getattr(reducer, "__module__", None) == "enum" and reducer.__name__ in _DEFAULT_REDUCERS


def may_have_enum_names(pickled: bytes) -> bool:
    """Return False if no enum member in a pickle is looked up in its class by name."""
    return b"getattr" in pickled


def enum_by_name(value: Any) -> Any:
    """A stand-in for `digest_of` that reproduces the hashes which earlier versions stored on Python 3.11.2."""
    return _stand_in_class(type(value))(value) if is_default_pickled_enum(value) else value


class _MemberByName:
    def __init__(self, member: Enum) -> None:
        self._member = member

    def __reduce__(self) -> Any:
        """Return the arguments that are hashed. The callable is not, so it is left out."""
        member, cls = self._member, type(self._member)
        if isinstance(global_name := member.__reduce_ex__(2), str):
            return global_name
        if (mask := getattr(cls, "_flag_mask_", 0)) and (known := member._value_ & mask):
            if unknown := member._value_ & ~mask:
                return None, (cls(known), unknown)
            if known != (lowest := known & -known):
                return None, (cls(known - lowest), cls._value2member_map_.get(lowest))
        return None, (cls, member._name_) if member._name_ else (member._value_,)


@cache_per_class
def _stand_in_class(cls: type) -> type:
    """An object's hash starts with the name of its class."""
    return type(cls.__name__, (_MemberByName,), {"__module__": cls.__module__, "__qualname__": cls.__qualname__})
