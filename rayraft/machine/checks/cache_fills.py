"""Tell a query that fills a cache from one that writes, by experiment.

Undoing a lookup in a `defaultdict` or a filled cache loses nothing, whereas undoing a write does. Both assign to a key
or an attribute, so the query is run again to see how it treats what it has stored.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NoReturn

from rayraft.machine.checks.outline import ABSENT, CONTAINER_TYPES, Write
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.hashing.content import content_digest

_FAILED = b""  # the outcome of a query that raises


class _Tripwire:
    """Stands in for a stored value, and raises if it is used in any way."""

    def _trip(self, *_: Any) -> NoReturn:
        raise TypeError("the stored value was used")

    __bool__ = __eq__ = __hash__ = __repr__ = __reduce_ex__ = _trip


def without_lookups(writes: Iterable[Write]) -> Iterator[Write]:
    """Yield the writes that are more than a `defaultdict` adding its default, or PyTorch's ``Module.eval``."""
    for write in writes:
        if write.key == "training" and "_modules" in write.mapping:
            continue
        factory = _factory_of(write)
        if factory is None:
            yield write
            continue
        default = factory()
        if isinstance(default, dict) and not default and type(write.new) is type(default):
            yield from without_lookups(_writes_inside(write))
        elif not _differs_only_by_lookups(write.new, default):
            yield write


def _differs_only_by_lookups(value: Any, default: Any) -> bool:
    """A default may hold another `defaultdict`, as in ``self.users[name].visits[page]``."""
    if content_digest(value) == content_digest(default):
        return True
    if type(value) is not type(default):
        return False
    if not isinstance(value, dict):
        kind: Any = type(value)
        has_only_attributes = kind.__new__ is object.__new__
        return has_only_attributes and _differs_only_by_lookups(attributes_of(value), attributes_of(default))
    if factory := getattr(value, "default_factory", None):
        default = {key: factory() for key in value} | default
    return value.keys() == default.keys() and all(_differs_only_by_lookups(value[key], default[key]) for key in value)


def _factory_of(write: Write) -> Callable[[], Any] | None:
    is_added_to_defaultdict = isinstance(write.mapping, defaultdict) and write.old is ABSENT
    return getattr(write.mapping, "default_factory", None) if is_added_to_defaultdict else None


def _writes_inside(write: Write) -> list[Write]:
    return [Write(write.attribute, write.new, key, ABSENT, value) for key, value in write.new.items()]


def may_be_cache(writes: list[Write], arguments: list[Any]) -> bool:
    """Return whether the writes have the form of a cache: they fill a blank, and not just with the caller's data."""
    # Next to its value, a cache may set ``self.is_stale = False``, or record a version or a time.
    has_flag = len(writes) > 1 and (not arguments or any(type(write.new) is bool for write in writes))
    fills_blank = any(_is_blank(write.old) for write in writes)
    return (fills_blank or has_flag) and not all(_stores_argument(write, arguments) for write in writes)


def _is_blank(value: Any) -> bool:
    return value is ABSENT or value is None or (type(value) in (*CONTAINER_TYPES, tuple, str) and not value)


def _stores_argument(write: Write, arguments: list[Any]) -> bool:
    """An argument that is part of the key does not count, as in ``self.largest[a, b] = max(a, b)``."""
    key_parts = write.key if type(write.key) is tuple else (write.key,)
    is_argument = any(write.new is argument for argument in arguments)
    return is_argument and not any(write.new is part for part in key_parts)


class CacheTrial:
    """Reruns a query that has just made ``writes`` and returned ``result``. The caller then restores the object."""

    def __init__(self, query: Callable[[], Any], result: Any, writes: list[Write], arguments: list[Any]) -> None:
        self._query = query
        self._outcome = content_digest(result)
        self._writes = writes
        self._arguments = arguments
        self._stored = self._stored_digest()

    def is_cache(self) -> bool:
        """Return whether the query stores the values once, reads them from then on, and can compute them again."""
        hit = self._run()
        if hit == _FAILED or self._stored_digest() != self._stored:  # as a counter does
            return False
        attributes = dict.fromkeys(write.attribute for write in self._writes)
        if not all(map(self._is_read, attributes)) or not all(map(self._is_stored_whole, self._writes)):
            return False
        miss = self._run_with_other_keys()
        if miss == self._outcome:
            return hit == self._outcome
        return self._stored_digest() == self._stored  # the result varies anyway, as a random sample does

    def _run(self) -> bytes:
        try:
            return content_digest(self._query())
        except Exception:
            return _FAILED

    def _stored_digest(self) -> bytes:
        values = [dict.get(write.mapping, write.key) for write in self._writes]
        try:
            return content_digest(values)
        except Exception:  # such as a connection that is opened on first use
            return content_digest([*map(type, values)])

    def _fill(self) -> None:
        for write in self._writes:
            write.assign(write.new)

    def _is_read(self, attribute: str) -> bool:
        """Return whether the query uses what it stored in an attribute. A hit in another cache may spare it that."""
        for others_are_filled in (True, False):
            for write in self._writes:
                if write.attribute == attribute:
                    write.assign(_Tripwire())
                else:
                    write.assign(write.new if others_are_filled else write.old)
            if self._run() == _FAILED:
                return True
        return False

    def _is_stored_whole(self, write: Write) -> bool:
        """Return False if the query adds data to the stored value, as in ``setdefault(key, set()).add(item)``."""
        factory = _factory_of(write)
        if factory is not None:  # the value is not the default, unless that varies
            return content_digest(factory()) != content_digest(factory())
        is_first = write is next(each for each in self._writes if each.attribute == write.attribute)
        if not is_first or type(write.new) not in CONTAINER_TYPES:
            return True
        self._fill()
        empty = write.new.copy()
        empty.clear()
        write.assign(empty)
        self._run()
        if not empty:
            return True
        inner = _writes_inside(write._replace(new=empty)) if isinstance(empty, dict) else []
        return may_be_cache(inner, self._arguments)  # a cache with two levels of keys

    def _run_with_other_keys(self) -> bytes:
        """Run the query as if another call had added the entries. This exposes ``ids[name] = len(ids)``."""
        other_keys: list[Write] = []
        for write in self._writes:
            write.assign(write.old)
            if write.old is ABSENT:
                other_keys.append(write._replace(key=f"other key {len(other_keys)}"))
        for write in other_keys:
            write.assign(write.new)
        outcome = self._run()
        for write in other_keys:
            write.assign(ABSENT)
        return outcome
