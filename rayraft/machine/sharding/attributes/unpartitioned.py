"""Find the attributes that belong to an object's state but do not move with keys."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any, Final

from rayraft.machine.code.layout import attributes_of, set_attribute
from rayraft.machine.recursion import dumps
from rayraft.machine.sharding.attributes.aliases import digest_without_rows, row_holders
from rayraft.machine.sharding.attributes.copies import MISSING
from rayraft.machine.sharding.moves.partitions import containers_of, is_key_value
from rayraft.machine.state import has_custom_state, object_state, query_only_cached_properties, state_attributes

_KEY_VALUE_METADATA: Final = ("_keys", "_notes")  # these move with the keys


class UnpartitionedAttributes:
    """An attribute is *converted* if ``__getstate__`` saves it in another form, such as a dump of a database."""

    def __init__(self, obj: Any) -> None:
        self._object = obj
        cls: type = type(obj)
        excluded = {*containers_of(obj), *query_only_cached_properties(cls), *_KEY_VALUE_METADATA * is_key_value(obj)}
        self.values = {
            name: each
            for name, each in attributes_of(obj).items()
            if name not in excluded and not name.startswith("__")
        }
        self.converted: set[str] = set()
        if self.values and has_custom_state(cls):
            state = object_state(obj)
            for name in self._not_saved_directly(state):
                if self._affects(name, state):
                    self.converted.add(name)
                else:
                    del self.values[name]

    def digest(self, name: str, value: Any, *owners: Any) -> bytes:
        """Hash a value for the attribute ``name``, without the rows of the object and of ``owners``."""
        if name not in self.converted:
            return self._digest(value, *owners)
        if value is self.values[name]:
            return self._digest(object_state(self._object), *owners)
        with suppress(Exception), self._replacing(name, None if value is MISSING else value):
            return self._digest(object_state(self._object), *owners)
        return b""  # a value that ``__getstate__`` rejects differs from the current one

    def _digest(self, value: Any, *owners: Any) -> bytes:
        return digest_without_rows(value, row_holders([self._object, *owners], containers_of(self._object)))

    def _not_saved_directly(self, state: Any) -> list[str]:
        stored = {} if is_key_value(self._object) else state_attributes(state) or {}
        is_by_name = stored and stored.keys() <= attributes_of(self._object).keys()
        return [
            name
            for name, value in self.values.items()
            if stored.get(name, MISSING) is not value
            and ((is_by_name and name not in stored) or not _is_picklable(value))
        ]

    def _affects(self, name: str, state: Any) -> bool:
        with suppress(Exception), self._replacing(name, nullcontext()):  # ``__getstate__`` may acquire a lock
            other = object_state(self._object)
            with suppress(Exception):  # much faster than hashing, but arrays have no truth value
                if other == state:
                    return False
            return self._digest(other) != self._digest(state)
        return True

    @contextmanager
    def _replacing(self, name: str, value: Any) -> Iterator[None]:
        """Work in place, because the finalizer of a copy could close the resources that it shares."""
        before = attributes_of(self._object)
        set_attribute(self._object, name, value)
        try:
            yield
        finally:  # ``__getstate__`` may cache its result in another attribute
            for each, original in before.items():
                if attributes_of(self._object).get(each, MISSING) is not original:
                    set_attribute(self._object, each, original)


def _is_picklable(value: Any) -> bool:
    try:
        dumps(value)
    except Exception:
        return False
    return True
