"""Decide whether each unpartitioned attribute is a setting of the whole object or the state of one shard."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from decimal import Decimal
from enum import Enum, auto
from fractions import Fraction
from functools import cached_property
from math import inf
from typing import Any, Final

from rayraft.errors import BadCall
from rayraft.machine.api.decorators import marked_methods, method_route
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.sharding.attributes.access import ATOMS, Access, AttributeUse, constant_attributes
from rayraft.machine.sharding.attributes.aliases import digest_without_rows, row_holders
from rayraft.machine.sharding.attributes.copies import MISSING, mutable_parts, unpartitioned_attributes
from rayraft.machine.sharding.attributes.escapes import back_references, object_escapes
from rayraft.machine.sharding.attributes.flow import OUTCOME, DataFlow
from rayraft.machine.sharding.attributes.helpers import callees_of, has_added_entries, have_effects
from rayraft.machine.sharding.attributes.hidden import digest_of_changes, hidden_attributes
from rayraft.machine.sharding.attributes.initial import InitialValues, is_empty
from rayraft.machine.sharding.attributes.parts import reachable, wraps
from rayraft.machine.sharding.moves.partitions import containers_of

SPLIT_HOOK: Final = "__rayraft_split__"  # returns the values of attributes for a new shard
MERGE_HOOK: Final = "__rayraft_merge__"  # takes over the attributes of a removed shard
_AMOUNTS: Final = (int, float, Decimal, Fraction)


class AttributeRole(Enum):
    UNCHANGED = auto()  # has its initial value, which a new shard copies
    SETTING = auto()  # is the same on every shard, and a new shard copies it
    PER_SHARD = auto()  # starts from its initial value on a new shard, and must be merged
    RANDOM = auto()  # differs with each run of the constructor, and no command changes it
    AMBIGUOUS = auto()  # needs both hooks


class AttributeRoles:
    """The roles of one object's attributes, from their values and from the methods that use them."""

    def __init__(
        self, obj: Any, class_values: Mapping[str, Any], construct: Callable[[], InitialValues], *, is_only_shard: bool
    ) -> None:
        """``class_values`` holds the class attributes that have changed."""
        self._object, self._construct, self._is_only_shard = obj, construct, is_only_shard
        self._initial_digests: dict[str, bytes] = {}
        self.values = {**class_values, **unpartitioned_attributes(obj)}
        self.digests = {name: self._digest(value) for name, value in self.values.items()}
        self.hidden = hidden_attributes(obj, self.values)
        self._hidden_changes = digest_of_changes(obj, self.hidden, lambda: self.initial) if self.hidden else b""
        self.given = self._call_split_hook()
        self.roles: dict[str, AttributeRole] = {}
        if self.values or self._hidden_changes:
            self._scan(type(obj))
            self.roles = {name: self._role(name, value) for name, value in sorted(self.values.items())}
            self._reconcile_aliases()
            for name in filter(self._has_unknown_writer, self.names(AttributeRole.UNCHANGED)):
                self.roles[name] = AttributeRole.AMBIGUOUS
        if self._hidden_changes:
            self.values |= self.hidden
            self.digests |= dict.fromkeys(self.hidden, self._hidden_changes)
            self.roles |= dict.fromkeys(self.hidden, self._role_of_hidden())

    @cached_property
    def initial(self) -> InitialValues:
        return self._construct()

    @cached_property
    def _second_initial(self) -> InitialValues:
        return self._construct()

    @cached_property
    def _keyed_flow(self) -> DataFlow:
        use = self._keyed_methods
        callees = callees_of(use.functions, self.values)
        return DataFlow(type(self._object), use.codes, callees, self_escapes=use.is_dynamic)

    def names(self, *roles: AttributeRole) -> list[str]:
        return [name for name, role in self.roles.items() if role in roles]

    def unknown(self) -> list[str]:
        """Return the attributes whose values for a new shard only the split hook can give."""
        unknown = [name for name in self.names(AttributeRole.PER_SHARD) if not self._can_restart(name)]
        if self._is_only_shard:  # a salt must be copied, but a shard's ID must not
            unknown += [name for name in self.names(AttributeRole.RANDOM) if self._is_read_by_key(name)]
        return sorted({*unknown, *self.names(AttributeRole.AMBIGUOUS)} - self.given.keys())

    def values_for_new_shard(self) -> dict[str, Any]:
        reset = {
            name: self.initial.values.get(name, MISSING)
            for name in self.names(AttributeRole.PER_SHARD, AttributeRole.RANDOM)
        }
        is_copied = self._hidden_changes and self.hidden.keys().isdisjoint(reset)
        hidden = {} if is_copied else {name: each for name, each in self.initial.values.items() if name in self.hidden}
        return self.values | reset | hidden | self.given

    def _digest(self, value: Any, *owners: Any) -> bytes:
        objects = [self._object, *self.initial.objects, *owners]
        return digest_without_rows(value, row_holders(objects, containers_of(self._object)))

    def _initial_digest(self, name: str) -> bytes:
        if name not in self._initial_digests:
            self._initial_digests[name] = self._digest(self.initial.values.get(name, MISSING))
        return self._initial_digests[name]

    def _can_restart(self, name: str) -> bool:
        """Return whether the keys that move to a new shard can do with the initial value of a per-shard attribute."""
        if self._keyed_methods.is_incomplete:
            return False
        affected, initial = self._keyed_flow.affected_by(name), self.initial.values.get(name)
        value = self.values[name]
        if not affected.isdisjoint({OUTCOME, *containers_of(self._object)}):
            return False  # a sequence number, or entries that stay behind
        keys = {key for part in mutable_parts(initial, ()).values() if isinstance(part, dict) for key in part}
        if name in self._keyed_flow.unguarded_lookups and has_added_entries(value, keys):
            return False  # a moved key's entry would be missing
        holders = row_holders([self._object], containers_of(self._object))
        parts = mutable_parts(value, holders)
        if not holders.keys().isdisjoint(parts) or have_effects(parts.values(), self._keyed_methods.codes, keys):
            return False
        if self._is_only_shard and (name in affected if _is_balance(initial) else _has_used_balance(initial, value)):
            return False  # an opening balance would count once per shard
        return self.initial.is_certain(name)

    def _reconcile_aliases(self) -> None:
        """Give changed attributes that share an object one role, since it cannot be both copied and reset."""
        holders = row_holders([self._object], containers_of(self._object))
        parts = {
            name: mutable_parts(value, holders).keys() - holders.keys()
            for name, value in self.values.items()
            if self.digests[name] != self._initial_digest(name)
        }
        for name in self.names(AttributeRole.PER_SHARD):
            for other in (each for each in parts if not parts[each].isdisjoint(parts.get(name, ()))):
                if self.roles[other] == AttributeRole.UNCHANGED:
                    self.roles[other] = AttributeRole.PER_SHARD
                elif self.roles[other] in (AttributeRole.SETTING, AttributeRole.AMBIGUOUS):
                    self.roles[name] = self.roles[other] = AttributeRole.AMBIGUOUS

    def _call_split_hook(self) -> dict[str, Any]:
        cls = type(self._object)
        given = getattr(self._object, SPLIT_HOOK)() if hasattr(cls, SPLIT_HOOK) else {}
        if not isinstance(given, dict) or not all(
            isinstance(name, str) and hasattr(self._object, name) and name not in containers_of(self._object)
            for name in given
        ):
            raise BadCall(
                f"{cls.__name__}.{SPLIT_HOOK} returned {given!r:.100}. Return a dict with values for any of "
                f"{sorted(self.values | self.hidden)}"
            )
        return given

    def _scan(self, cls: type) -> None:
        marks, references = marked_methods(cls), back_references(self._object)

        def scan(methods: Iterable[str]) -> AttributeUse:
            use = AttributeUse(cls, methods)
            use.is_incomplete = object_escapes(self._object, use, references)
            return use

        routes = {name: method_route(mark) for name, mark in marks.items()}
        keyed = {name for name, route in routes.items() if route is None or route.key or route.keys or route.prefix}
        commands = {name for name, mark in marks.items() if mark.is_command}
        self._keyed_commands = scan(keyed & commands)
        self._keyed_methods = scan(keyed)
        self._all_methods = scan(marks)
        self._broadcasts = [
            (scan([name]), bool(route.parameters)) for name in commands - keyed if (route := routes[name]) is not None
        ]
        values = self.values | self.hidden if self._hidden_changes else self.values
        self._shard_data = {*containers_of(self._object)} | {
            name for name, value in values.items() if self._keyed_commands.access(name, value) > Access.READ
        }

    def _is_read_by_key(self, name: str) -> bool:
        return bool(self._keyed_methods.access(name, self.values[name]))

    def _role(self, name: str, value: Any) -> AttributeRole:
        digest, initial = self.digests[name], self.initial.values.get(name, MISSING)
        keyed = self._keyed_commands.access(name, value)
        if digest == self._initial_digest(name) and (keyed <= Access.READ or self.initial.is_certain(name)):
            return AttributeRole.UNCHANGED
        if name in self.given and digest == self._digest(self.given[name]):
            if is_empty(value):
                return AttributeRole.UNCHANGED
            if keyed < Access.WRITE:
                return AttributeRole.SETTING
        return self._role_from_writers(name, value) or self._role_of_constant(name, value, initial)

    def _role_of_hidden(self) -> AttributeRole:
        """Give the hidden attributes one role, because a command may change a database through its cursor."""
        by_name = {name: role for name, value in self.hidden.items() if (role := self._role_from_writers(name, value))}
        roles = {*by_name.values()}
        if not roles:  # an earlier class may have written them
            return AttributeRole.AMBIGUOUS if self.initial.is_upgraded else AttributeRole.UNCHANGED
        if roles == {AttributeRole.PER_SHARD}:  # a value that no writer reaches may be a setting
            holders = row_holders([self._object], containers_of(self._object))
            parts = {name: reachable(value, holders) for name, value in self.hidden.items()}
            written = {i for name in by_name for i in parts[name]}
            if any(map(written.isdisjoint, parts.values())):
                return AttributeRole.AMBIGUOUS
        return roles.pop() if len(roles) == 1 else AttributeRole.AMBIGUOUS

    def _role_from_writers(self, name: str, value: Any) -> AttributeRole | None:
        keyed = self._keyed_commands.access(name, value)
        writers = [(use, has_input) for use, has_input in self._broadcasts if use.access(name, value) > Access.READ]
        if writers:
            return self._role_with_broadcasts(name, keyed, writers)
        if keyed == Access.WRITE or (keyed == Access.MAY_WRITE and self.initial.is_exact):
            return AttributeRole.PER_SHARD
        return AttributeRole.AMBIGUOUS if keyed == Access.MAY_WRITE else None

    def _role_with_broadcasts(
        self, name: str, keyed: Access, writers: list[tuple[AttributeUse, bool]]
    ) -> AttributeRole:
        """Return the role of an attribute that commands to all shards write."""
        if any(use.is_incomplete for use, _ in writers):
            return AttributeRole.AMBIGUOUS
        # For the writers whose result does not depend on a shard's own data: whether they take arguments.
        uniform = [has_input for use, has_input in writers if not self._derives_from_shard_data(use, name)]
        if keyed == Access.WRITE:  # a counter that is reset, unless the broadcast sets a quota or a flag
            initial = self.initial.values.get(name, MISSING)
            is_counter = not uniform or (not any(uniform) and is_empty(initial) and not isinstance(initial, bool))
            return AttributeRole.PER_SHARD if is_counter else AttributeRole.AMBIGUOUS
        if keyed <= Access.READ and len(uniform) == len(writers):
            return AttributeRole.SETTING
        return AttributeRole.AMBIGUOUS if any(uniform) or self._is_read_by_key(name) else AttributeRole.PER_SHARD

    def _derives_from_shard_data(self, use: AttributeUse, name: str) -> bool:
        if name in DataFlow(type(self._object), use.codes, with_branches=False).affected_by(*self._shard_data - {name}):
            return True
        is_computed = name in use.computed or use.access(name, self.values[name]) == Access.MAY_WRITE
        return is_computed and not (self._shard_data - {name}).isdisjoint(use.escape_depths)

    def _role_of_constant(self, name: str, value: Any, initial: Any) -> AttributeRole:
        """Return the role of an attribute that only a constructor, a migration or an earlier class has written."""
        if self._initial_digest(name) != self._digest(
            self._second_initial.values.get(name, MISSING), *self._second_initial.objects
        ):
            return AttributeRole.RANDOM
        first = self.initial.first_values.get(name, MISSING)
        if not self.initial.is_upgraded or self.digests[name] == self._digest(first):
            return AttributeRole.UNCHANGED
        if self._is_read_by_key(name) or any(use.access(name, value) for use, _ in self._broadcasts):
            return AttributeRole.SETTING
        # A query may add up what the commands of an earlier class have counted.
        is_unused = not self._all_methods.access(name, value)
        return (
            AttributeRole.PER_SHARD
            if is_empty(initial) and (self.initial.is_exact or is_unused)
            else AttributeRole.AMBIGUOUS
        )

    def _has_unknown_writer(self, name: str) -> bool:
        """Return whether only a call can explain a changed value. A constructor may read a file that changes."""
        cls, value, initial = type(self._object), self.values[name], self.initial.values.get(name, MISSING)
        if self.initial.is_upgraded or self.digests[name] == self._initial_digest(name):
            return False
        if name in self.given and self.digests[name] == self._digest(self.given[name]):
            return False
        holders = row_holders([self._object], containers_of(self._object))
        for other, wrapper in self.hidden.items():
            if self._keyed_commands.access(other, wrapper) > Access.READ and wraps(wrapper, value, holders):
                return True
        is_fixed = self.initial.is_exact and (is_empty(initial) or name in constant_attributes(cls))
        return is_fixed and AttributeUse(cls, ["__setstate__"]).access(name, value) < Access.WRITE


def _is_balance(value: Any) -> bool:
    return isinstance(value, _AMOUNTS) and type(value) is not bool and 0 < value < inf


def _has_used_balance(initial: Any, value: Any) -> bool:
    """Return whether a positive number inside an initial value has changed since."""
    pairs, seen = [(initial, value)], set[int]()
    for before, now in pairs:  # grows during iteration
        if _is_balance(before):
            if isinstance(now, _AMOUNTS) and now != before:
                return True
        elif not isinstance(before, ATOMS) and id(before) not in seen:
            seen.add(id(before))
            current = _parts_by_key(now)
            pairs += [(part, current.get(key)) for key, part in _parts_by_key(before).items()]
    return False


def _parts_by_key(value: Any) -> dict[Any, Any]:
    if hasattr(type(value), "tolist"):  # an array or a tensor
        value = [value.tolist()]
    if isinstance(value, (list, tuple)):
        return dict(enumerate(value))
    return value if isinstance(value, dict) else attributes_of(value)
