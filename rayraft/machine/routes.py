"""Which groups a call goes to, where an object is spread over several: decided by the keys among its arguments."""

from __future__ import annotations

import inspect
import operator
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias
from zlib import crc32

from rayraft.errors import BadCall, BadConfiguration
from rayraft.versions import between_versions

Merge: TypeAlias = Callable[..., Any]
SLOTS: Final = 1 << 14  # parts into which keys are hashed; a group has a range of them
MAX_SHARDS: Final = 1024
_MISSING: Final = object()


def slot_of(key: Any) -> int:
    """Return the slot of a key: a string, bytes or a whole number. It is the same in every process and version.

    If a string has a part in braces, as ``{ann}/name``, only that part counts. So keys with the same part stay
    together. Keys that are equal in a dictionary have the same slot.
    """
    if type(key) is str and "{" not in key:  # most keys
        return crc32(key.encode("utf-8", "surrogatepass")) % SLOTS
    if isinstance(key, str):
        text = str.__str__(key)
        return crc32((tag_of(text) or text).encode("utf-8", "surrogatepass")) % SLOTS
    if isinstance(key, bytes):
        return crc32(b"b" + key) % SLOTS
    try:
        number = int(key) if isinstance(key, float) and key.is_integer() else operator.index(key)
    except TypeError:
        raise BadCall(f"a key must be a string, bytes or a whole number, not {key!r}") from None
    return crc32(b"i%d" % number) % SLOTS


def at_slots(keys: Collection[Any], values: Sequence[int]) -> set[int]:
    """Return what ``values`` has at the slots of these keys. It is quick if all are strings without braces."""
    try:
        if "{" not in "".join(keys):
            return {values[crc32(key.encode()) % SLOTS] for key in keys}
    except (TypeError, UnicodeEncodeError):  # some are no strings, or have half a character
        pass
    return {values[slot_of(key)] for key in keys}


def tag_of(text: str) -> str:
    """Return what stands in the first pair of braces, if anything does."""
    tag, closed, _ = text.partition("{")[2].partition("}")
    return tag if closed else ""


def shard_of_slot(slot: int, shards: int) -> int:
    """Return which one of ``shards`` groups has the keys of a slot, as long as none was moved."""
    return slot * shards // SLOTS


def shard_of(key: Any, shards: int) -> int:
    """Return which one of ``shards`` groups has a key, as long as none was moved."""
    return shard_of_slot(slot_of(key), shards)


@between_versions
@dataclass(frozen=True, slots=True)
class Route:
    """Where the calls of a method go.

    | marked with | the call goes to |
    | --- | --- |
    | ``key="who"`` | the group of the key in this argument |
    | ``keys="items"`` | each group that has some of the keys in this argument, with its part of them |
    | ``keys=("read", "written")`` | the group of all these keys, if they have the same one |
    | ``prefix="begin"`` | the group of keys that begin so, if the prefix has a whole ``{tag}``; else every group |
    | ``merge=sum`` alone | every group |
    """

    parameters: tuple[str, ...]  # of the method
    key: str = ""
    keys: tuple[str, ...] = ()
    split: bool = False
    prefix: str = ""
    merge: Merge | None = None  # makes one answer of those of several groups
    any_time: bool = False  # a call for every group may reach one in which keys have just arrived

    @classmethod
    def of(
        cls,
        method: Callable[..., Any],
        key: str | None,
        keys: str | Sequence[str] | None,
        prefix: str | None,
        merge: Merge | None,
    ) -> Route | None:
        """Return the route that the arguments of `rayraft.command` or `rayraft.query` describe, if they do.

        Raises BadConfiguration.
        """
        name, many = method.__name__, (keys,) if isinstance(keys, str) else tuple(keys or ())
        if key is None and not many and prefix is None and merge is None:
            return None
        if key is not None and (many or prefix is not None):
            raise BadConfiguration(f"{name}: key= stands alone, without keys= and prefix=")
        if merge is not None and not callable(merge):
            raise BadConfiguration(f"{name}: merge must be a function that takes a list of answers, not {merge!r}")
        parameters = dict(list(inspect.signature(method).parameters.items())[1:])
        known = tuple(parameters)
        for argument in (key, *many, prefix):
            if argument is not None and argument not in known:
                raise BadConfiguration(f"{name} has no argument {argument!r} (it has: {', '.join(known) or 'none'})")
        for argument in (key, *many):
            if argument is not None and parameters[argument].default is not inspect.Parameter.empty:
                raise BadConfiguration(
                    f"{name}: {argument} decides which group gets a call, so it has no default value"
                )
        return cls(known, key or "", many, isinstance(keys, str), prefix or "", merge)

    def given(self, name: str, args: tuple[Any, ...], kwargs: Mapping[str, Any], default: Any) -> Any:
        """Return an argument of a call."""
        position = self.parameters.index(name)
        return args[position] if position < len(args) else kwargs.get(name, default)

    @property
    def key_position(self) -> int:
        """The position of the key in an encoded call, behind the name of the method; 0 if several keys may decide."""
        return self.parameters.index(self.key) + 1 if self.key else 0

    def all_keys(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> list[Any] | None:
        """Return the keys that a call is about; None: it is for every group. A prefix with a tag counts as a key."""
        if self.key:
            key = self.given(self.key, args, kwargs, _MISSING)
            return [key] if key is not _MISSING else []  # the group says what is missing
        if not self.keys and not self.prefix:
            return None
        found: list[Any] = []
        for name in self.keys:
            keys = self.given(name, args, kwargs, ())
            if isinstance(keys, Iterator):
                raise BadCall(f"{name} must be a list or a dictionary of keys, not {type(keys).__name__}")
            found += keys
        if self.prefix:
            prefixes = self.given(self.prefix, args, kwargs, "")
            prefixes = [prefixes] if isinstance(prefixes, str) else prefixes
            if not all(map(tag_of, prefixes)):
                return None
            found += prefixes
        return found

    def shards(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], owners: Sequence[int]) -> set[int]:
        """Return which groups have what a call is about. ``owners`` is the group of each slot."""
        keys = self.all_keys(args, kwargs)
        return set(owners) if keys is None else at_slots(keys, owners)

    def parts(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any], owners: Sequence[int]
    ) -> dict[int, tuple[tuple[Any, ...], dict[str, Any]]]:
        """Cut a call whose argument has many keys. Return the arguments for each group that has some of them."""
        [name] = self.keys
        given, position = self.given(name, args, kwargs, ()), self.parameters.index(name)
        cut: dict[int, Any] = {}
        if isinstance(given, Mapping):
            for key, value in given.items():
                cut.setdefault(owners[slot_of(key)], {})[key] = value
        else:
            for key in given:
                cut.setdefault(owners[slot_of(key)], []).append(key)
        if position < len(args):
            before, after = args[:position], args[position + 1 :]
            return {shard: ((*before, part, *after), dict(kwargs)) for shard, part in cut.items()}
        return {shard: (args, {**kwargs, name: part}) for shard, part in cut.items()}

    def joined(self, method: str, answers: list[Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Make one answer of those of several groups.

        ``merge`` gets a list of them, and by name those arguments of the call that it asks for.
        """
        if self.merge is None:
            return united(method, answers)
        if not inspect.isfunction(self.merge):
            return self.merge(answers)
        call = {**dict(zip(self.parameters, args, strict=False)), **kwargs}
        asked = list(inspect.signature(self.merge).parameters)[1:]
        return self.merge(answers, **{name: call[name] for name in asked if name in call})


def united(method: str, answers: list[Any]) -> Any:
    """Join dictionaries or lists; nothing stays nothing."""
    if all(answer is None for answer in answers):
        return None
    if all(isinstance(answer, dict) for answer in answers):
        return {key: value for answer in answers for key, value in answer.items()}
    if all(isinstance(answer, list) for answer in answers):
        return [item for answer in answers for item in answer]
    kinds = ", ".join(sorted({type(answer).__name__ for answer in answers}))
    raise BadCall(f"the groups have answered {method} with {kinds}: mark it with merge=, a function that joins them")
