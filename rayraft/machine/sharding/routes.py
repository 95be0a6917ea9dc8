"""Route the calls of a sharded object to shards, based on the keys in their arguments."""

import inspect
import operator
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final
from zlib import crc32

from rayraft.errors import BadCall, BadConfiguration
from rayraft.util.annotations import signature_of
from rayraft.versions import between_versions

type MergeFunction = Callable[..., Any]
HASH_SLOT_COUNT: Final = 1 << 14  # hash slots; each shard owns a range of them
MAX_SHARDS: Final = 1024
PEEK_QUERY: Final = "rayraft.peek"  # every object has it; no method can have this name
MODIFY_COMMAND: Final = "rayraft.modify"  # likewise; its arguments are those of `modify_object`
_MISSING: Final = object()


def slot_for_key(key: Any) -> int:
    """Return the hash slot of a string, bytes or integer key. It is stable across processes and versions.

    If a string contains a tag in braces, as in ``{ann}/name``, only the tag is hashed, so keys with the same tag stay
    together. Keys that are equal in a dict have the same slot.
    """
    if type(key) is str and "{" not in key:  # the common case
        return crc32(key.encode("utf-8", "surrogatepass")) % HASH_SLOT_COUNT
    if isinstance(key, str):
        text = str.__str__(key)
        return crc32((hash_tag(text) or text).encode("utf-8", "surrogatepass")) % HASH_SLOT_COUNT
    if isinstance(key, bytes):
        return crc32(b"b" + key) % HASH_SLOT_COUNT
    try:
        number = int(key) if isinstance(key, float) and key.is_integer() else operator.index(key)
    except TypeError:
        raise BadCall(f"a key must be a string, bytes or an integer, not {key!r}") from None
    return crc32(b"i%d" % number) % HASH_SLOT_COUNT


def lookup_by_key_slot(keys: Collection[Any], values: Sequence[int]) -> set[int]:
    """Return ``values[slot]`` for the hash slot of each key. Strings without braces take a fast path."""
    try:
        if "{" not in "".join(keys):
            return {values[crc32(key.encode()) % HASH_SLOT_COUNT] for key in keys}
    except TypeError, UnicodeEncodeError:  # a key is not a string or contains a lone surrogate
        pass
    return {values[slot_for_key(key)] for key in keys}


def hash_tag(text: str) -> str:
    """Return the hash tag: the text in the first pair of braces, if any."""
    tag, closed, _ = text.partition("{")[2].partition("}")
    return tag if closed else ""


def initial_shard_for_slot(slot: int, shards: int) -> int:
    """Return the shard that initially owns a slot, before any resharding."""
    return slot * shards // HASH_SLOT_COUNT


def initial_shard_for_key(key: Any, shards: int) -> int:
    """Return the shard that initially owns a key, before any resharding."""
    return initial_shard_for_slot(slot_for_key(key), shards)


@between_versions
@dataclass(frozen=True, slots=True)
class Route:
    """How a method's calls are routed to shards.

    | marked with | the call goes to |
    | --- | --- |
    | ``key="who"`` | the shard that owns the key in this argument |
    | ``keys="items"`` | each shard that owns some of the keys in this argument, with its subset |
    | ``keys=("read", "written")`` | the single shard that must own all these keys |
    | ``prefix="begin"`` | the shard of the prefix's ``{tag}`` if it has a complete one, otherwise every shard |
    | ``merge=sum`` alone | every shard |
    """

    parameters: tuple[str, ...]  # the method's parameter names
    key: str = ""
    keys: tuple[str, ...] = ()
    split: bool = False
    prefix: str = ""
    merge: MergeFunction | None = None  # combines the per-shard results
    any_time: bool = False  # a broadcast call may run on a shard that has just received keys

    @classmethod
    def from_decorator_arguments(
        cls,
        method: Callable[..., Any],
        key: str | None,
        keys: str | Sequence[str] | None,
        prefix: str | None,
        merge: MergeFunction | None,
    ) -> Route | None:
        """Return the route described by the arguments of `rayraft.command` or `rayraft.query`, or None.

        Raises BadConfiguration if the arguments are invalid.
        """
        name, many = method.__name__, (keys,) if isinstance(keys, str) else tuple(keys or ())
        if key is None and not many and prefix is None and merge is None:
            return None
        if key is not None and (many or prefix is not None):
            raise BadConfiguration(f"{name}: key= cannot be combined with keys= or prefix=")
        if merge is not None and not callable(merge):
            raise BadConfiguration(f"{name}: merge must be a function that takes a list of results, not {merge!r}")
        parameters = dict(list(signature_of(method).parameters.items())[1:])
        known = tuple(parameters)
        for argument in (key, *many, prefix):
            if argument is not None and argument not in known:
                raise BadConfiguration(f"{name} has no argument {argument!r} (it has: {', '.join(known) or 'none'})")
        for argument in (key, *many):
            if argument is not None and parameters[argument].default is not inspect.Parameter.empty:
                raise BadConfiguration(f"{name}: {argument} selects the shard, so it cannot have a default value")
        return cls(known, key or "", many, isinstance(keys, str), prefix or "", merge)

    def argument_value(self, name: str, args: tuple[Any, ...], kwargs: Mapping[str, Any], default: Any) -> Any:
        """Return the value of the argument ``name`` in a call."""
        position = self.parameters.index(name)
        return args[position] if position < len(args) else kwargs.get(name, default)

    @property
    def key_position(self) -> int:
        """The key's index in an encoded call, where the method name is index 0. It is 0 without a single key."""
        return self.parameters.index(self.key) + 1 if self.key else 0

    def all_keys(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> list[Any] | None:
        """Return a call's keys, or None if it goes to every shard. A prefix with a tag counts as a key."""
        if self.key:
            key = self.argument_value(self.key, args, kwargs, _MISSING)
            return [key] if key is not _MISSING else []  # the shard reports the missing argument
        if not self.keys and not self.prefix:
            return None
        call_keys: list[Any] = []
        for name in self.keys:
            keys = self.argument_value(name, args, kwargs, ())
            if isinstance(keys, Iterator):
                raise BadCall(f"{name} must be a list or a dictionary of keys, not {type(keys).__name__}")
            call_keys += keys
        if self.prefix:
            prefixes = self.argument_value(self.prefix, args, kwargs, "")
            prefixes = [prefixes] if isinstance(prefixes, str) else prefixes
            if not all(map(hash_tag, prefixes)):
                return None
            call_keys += prefixes
        return call_keys

    def shards(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], owners: Sequence[int]) -> set[int]:
        """Return the shards that a call involves. ``owners`` maps each slot to its shard."""
        keys = self.all_keys(args, kwargs)
        return set(owners) if keys is None else lookup_by_key_slot(keys, owners)

    def split_by_shard(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any], owners: Sequence[int]
    ) -> dict[int, tuple[tuple[Any, ...], dict[str, Any]]]:
        """Split a multi-key call, and return the arguments for each shard that owns some of the keys."""
        [name] = self.keys
        given, position = self.argument_value(name, args, kwargs, ()), self.parameters.index(name)
        by_shard: dict[int, Any] = {}
        if isinstance(given, Mapping):
            for key, value in given.items():
                by_shard.setdefault(owners[slot_for_key(key)], {})[key] = value
        else:
            for key in given:
                by_shard.setdefault(owners[slot_for_key(key)], []).append(key)
        if position < len(args):
            before, after = args[:position], args[position + 1 :]
            return {shard: ((*before, part, *after), dict(kwargs)) for shard, part in by_shard.items()}
        return {shard: (args, {**kwargs, name: part}) for shard, part in by_shard.items()}

    def merge_results(self, method: str, answers: list[Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Combine per-shard results into one.

        ``merge`` receives the list of results, plus any call arguments that it has parameters for.
        """
        if self.merge is None:
            return default_merge(method, answers)
        if not inspect.isfunction(self.merge):
            return self.merge(answers)
        call = {**dict(zip(self.parameters, args, strict=False)), **kwargs}
        asked = list(signature_of(self.merge).parameters)[1:]
        return self.merge(answers, **{name: call[name] for name in asked if name in call})


def default_merge(method: str, answers: list[Any]) -> Any:
    """Merge dicts or concatenate lists. If every result is None, return None."""
    if all(answer is None for answer in answers):
        return None
    if all(isinstance(answer, dict) for answer in answers):
        return {key: value for answer in answers for key, value in answer.items()}
    if all(isinstance(answer, list) for answer in answers):
        return [item for answer in answers for item in answer]
    kinds = ", ".join(sorted({type(answer).__name__ for answer in answers}))
    raise BadCall(
        f"the shards returned {kinds} from {method}. Pass merge= to its decorator, with a function that combines them"
    )


MODIFY_ROUTE: Final = Route(("name", "key"), key="key")
_OWN_ROUTES: Final = {PEEK_QUERY: Route(("function",), merge=list), MODIFY_COMMAND: MODIFY_ROUTE}


def find_route(routes: Mapping[str, Route], method: str) -> Route | None:
    """Return the route of one of the class's methods, which are in ``routes``, or of `peek` or `modify`."""
    return routes.get(method) or _OWN_ROUTES.get(method)
