"""Find the attributes outside `by_key` that differ from their initial values, and what the hooks say about them."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any, Final

from rayraft.errors import BadCall
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.instance import Instance
from rayraft.machine.pickling.state import added_attributes, object_state
from rayraft.machine.sharding.attributes.aliases import digest_without_rows, row_holders
from rayraft.machine.sharding.attributes.copies import (
    MISSING,
    dump_without_rows,
    load_copy,
    unpartitioned_attributes,
    value_digest,
)
from rayraft.machine.sharding.attributes.hidden import digest_of_changes, hidden_attributes
from rayraft.machine.sharding.attributes.initial import InitialValues, class_values, global_digests, scratch_work
from rayraft.machine.sharding.moves.partitions import containers_of

SPLIT_HOOK: Final = "__rayraft_split__"  # returns the values of attributes for a new shard
MERGE_HOOK: Final = "__rayraft_merge__"  # takes over the attributes of a removed shard


class AttributeChanges:
    """One shard's attributes at one moment. Only queries use it, and each part is computed on demand.

    ``values`` are saved as they are. ``hidden`` ones are not, but ``__getstate__`` may save their data in another form.
    """

    def __init__(self, instance: Instance, initial_digests: dict[str, set[bytes]]) -> None:
        """``initial_digests`` is a cache for the current class, which spares each move a run of the constructor."""
        self._instance, self._object, self._initial_digests = instance, instance.obj, initial_digests
        self.values = class_values(instance) | unpartitioned_attributes(self._object)
        self.hidden = hidden_attributes(self._object, self.values)

    @cached_property
    def initial(self) -> InitialValues:
        return InitialValues(self._instance)

    @cached_property
    def given(self) -> dict[str, Any]:
        """The result of the split hook. It may name attributes that only other shards have created."""
        cls = type(self._object)
        given = getattr(self._object, SPLIT_HOOK)() if hasattr(cls, SPLIT_HOOK) else {}
        rows = containers_of(self._object)
        if not isinstance(given, dict) or not all(isinstance(name, str) and name not in rows for name in given):
            raise BadCall(
                f"{cls.__name__}.{SPLIT_HOOK} returned {given!r:.100}. Return a dict with values for any of "
                f"{sorted(self.values | self.hidden)}"
            )
        return given

    @cached_property
    def converted(self) -> dict[str, bytes]:
        """The hidden attributes that add to the initial state, each with a digest of what it adds."""
        if not self.hidden or not (together := self._digest_of_hidden(self.hidden)):
            return {}
        apart = {name: digest for name in self.hidden if (digest := self._digest_of_hidden([name]))}
        return apart or dict.fromkeys(self.hidden, together)

    @cached_property
    def saved(self) -> dict[str, Any]:
        """The attributes whose data is part of the state, in whatever form."""
        return self.values | {name: self.hidden[name] for name in self.converted}

    @cached_property
    def digests(self) -> dict[str, bytes]:
        return {name: self._digest(value) for name, value in self.values.items()} | self.converted

    @cached_property
    def changed(self) -> list[str]:
        return [name for name, digest in sorted(self.digests.items()) if not self._is_initial(name, digest)]

    def unnamed(self) -> list[str]:
        """Return the changed attributes that the split hook does not name, without hashing those that it does."""
        names = sorted(self.saved.keys() - self.given.keys())
        return [
            name
            for name in names
            if name in self.converted or not self._is_initial(name, self._digest(self.values[name]))
        ]

    def changed_globals(self) -> list[str]:
        """Return the globals that commands have changed. A new shard gets only what the constructor does to them."""
        digests = global_digests(self._instance)
        return [key[1] for key, digest in digests.items() if digest != self.initial.global_digests.get(key)]

    def settings(self) -> list[str]:
        """Return the changed attributes for which the split hook gives the current value."""
        return [name for name in self.changed if name in self.given and self._is_copied(name)]

    def merged(self, names: list[str]) -> list[str]:
        """Return those of ``names`` whose values make a difference to the merge hook, which runs on copies."""
        if not names or not hasattr(type(self._object), MERGE_HOOK):
            return []
        reset = {name: self.initial.values.get(name, MISSING) for name in names}
        if (outcome := self._try_merge(reset, {})) is None:
            return []
        return [name for name in names if self._try_merge(reset, {name: reset[name]}) != outcome]

    def values_for_new_shard(self) -> dict[str, Any]:
        """Copy what has not changed. Reset the hidden attributes, because they may be derived from the rows."""
        hidden = {name: self.initial.values[name] for name in self.hidden if name in self.initial.values}
        return self.values | hidden | self.given

    def _digest(self, value: Any, owners: Iterable[Any] = ()) -> bytes:
        return digest_without_rows(value, row_holders([self._object, *owners], containers_of(self._object)))

    def _digest_of_hidden(self, names: Iterable[str]) -> bytes:
        return digest_of_changes(self._object, {name: self.hidden[name] for name in names}, lambda: self.initial)

    def _is_initial(self, name: str, digest: bytes) -> bool:
        if name in self.converted:
            return False
        if name not in self._initial_digests:
            values = [each[name] for each in self.initial.candidates if name in each]
            self._initial_digests[name] = {self._digest(value, self.initial.objects) for value in values}
        return digest in self._initial_digests[name]

    def _is_copied(self, name: str) -> bool:
        if self.given[name] is getattr(self._object, name, MISSING):
            return True
        with suppress(Exception):  # a hidden attribute may have no digest
            return self._digest(self.given[name]) == self._digest(self.saved[name])
        return False

    def _try_merge(self, staying: Mapping[str, Any], leaving: Mapping[str, Any]) -> bytes | None:
        """Hash the result of merging two copies without rows, which have these values. Return None if that raises."""
        own = attributes_of(self._object)
        in_class = {name: value for name, value in self.values.items() if name not in own}
        with suppress(Exception):
            states = [
                dump_without_rows(self._object, in_class | dict(values), self.initial.objects)
                for values in (staying, leaving)
            ]
            with scratch_work(self._instance):
                target, other = (load_copy(self._instance.loaded_class, state) for state in states)
                getattr(target, MERGE_HOOK)(other)
                return value_digest((object_state(target), added_attributes(target)))
        return None
