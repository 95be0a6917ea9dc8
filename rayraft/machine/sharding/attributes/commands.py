"""The internal queries and commands that seed an empty shard, and merge the attributes of a drained one."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final
from zlib import crc32

import msgspec

from rayraft.errors import BadCall, BadConfiguration, ClassNotLoadable
from rayraft.machine.code.classes import LoadedClass, Upgraded, not_loadable_error
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.instance import Instance
from rayraft.machine.pickling.fidelity.identity import Owner
from rayraft.machine.pickling.recursion import dumps
from rayraft.machine.pickling.unpickling import loads
from rayraft.machine.sharding.attributes.copies import dump_without_rows, unpartitioned_attributes, value_digest
from rayraft.machine.sharding.attributes.hidden import hidden_attributes
from rayraft.machine.sharding.attributes.initial import InitialValues
from rayraft.machine.sharding.attributes.roles import MERGE_HOOK, SPLIT_HOOK, AttributeRole, AttributeRoles
from rayraft.machine.sharding.moves.commands import Mover
from rayraft.machine.sharding.moves.state import MOVED, RECEIVED, SENDING

# Queries.
SURVEY_ATTRIBUTES: Final = "__rayraft_survey_attributes__"
READ_SEED: Final = "__rayraft_read_seed__"
READ_ATTRIBUTES: Final = "__rayraft_read_attributes__"
# Commands. Logs contain these names.
SEED_SHARD: Final = "__rayraft_seed_shard__"
VACATE_SHARD: Final = "__rayraft_vacate_shard__"
STAGE_ATTRIBUTES: Final = "__rayraft_stage_attributes__"
MERGE_ATTRIBUTES: Final = "__rayraft_merge_attributes__"


class AttributeSurvey(msgspec.Struct):
    """The result of `SURVEY_ATTRIBUTES`."""

    class_name: str
    class_digest: bytes
    digests: dict[str, bytes]  # of every unpartitioned attribute
    has_merge_hook: bool
    has_keys: bool  # whether it owns slots, or is moving some
    obstacle: str = ""  # why the rows of an unsharded group cannot move
    settings: list[str] = []
    per_shard: list[str] = []  # the attributes that would be lost with this shard
    unknown: list[str] = []  # the attributes that a new shard has no value for
    given: list[str] = []  # by the split hook
    has_timers: bool = False  # that cannot move with keys


class _DryRunOver(Exception):
    pass


class AttributeCommands:
    """The side of one state machine that deals with unpartitioned attributes.

    1. A vacant shard owns no slots, and nothing in its object is needed. Only a shard without slots is seeded.
    2. The attributes of a drained shard are merged once, if and only if its last move succeeds.
    3. Constructors and bytecode are consulted only in queries, so no command's outcome depends on them.
    """

    def __init__(self, instance: Instance, mover: Mover) -> None:
        self._instance, self._mover = instance, mover
        self.queries: dict[str, Callable[..., Any]] = {
            SURVEY_ATTRIBUTES: self.survey,
            READ_SEED: self.read_seed,
            READ_ATTRIBUTES: self.read_attributes,
        }
        self.commands: dict[str, Callable[..., Any]] = {
            SEED_SHARD: self.seed,
            VACATE_SHARD: self.vacate,
            STAGE_ATTRIBUTES: self.stage,
            MERGE_ATTRIBUTES: self.merge,
        }

    # --- queries ------------------------------------------------------------------------------------------------------

    def survey(self) -> bytes:
        """Describe the attributes. Raise BadConfiguration if the class of a shard with keys cannot be resharded."""
        instance, shard = self._instance, self._instance.services.shard
        cls, has_keys = instance.cls, self._has_keys()
        survey = AttributeSurvey(cls.__name__, self._class_digest(), {}, hasattr(cls, MERGE_HOOK), has_keys)
        if has_keys:
            survey.obstacle, survey.has_timers = self._mover.obstacle_to_sharding(), self._mover.has_unmovable_timers()
        with self._naming_errors("read"):
            if has_keys or (shard.last_move and not shard.vacant_since):
                roles = self._roles()
                survey.digests, survey.unknown, survey.given = roles.digests, roles.unknown(), [*roles.given]
                survey.settings = roles.names(AttributeRole.SETTING)
                survey.per_shard = roles.names(AttributeRole.PER_SHARD, AttributeRole.AMBIGUOUS)
            else:
                values = self._values()  # hidden data matches no other shard's, so that it gets replaced
                survey.digests = _digests(values) | dict.fromkeys(hidden_attributes(instance.obj, values), b"")
        return msgspec.msgpack.encode(survey)

    def read_seed(self, class_digest: bytes, digests: dict[str, bytes]) -> bytes:
        """Return the class and the state for an empty shard, or b"" if its survey shows that it has them."""
        instance = self._instance
        with self._naming_errors("copied to a new shard"):
            roles = self._roles()
            if unknown := roles.unknown():
                raise BadCall(unknown_values_message(instance.cls.__name__, unknown))
            values = roles.values_for_new_shard()
            is_comparable = values.keys() <= roles.values.keys() - roles.hidden.keys()
            if is_comparable and (class_digest, digests) == (self._class_digest(), _digests(values)):
                return b""
            own = attributes_of(instance.obj)
            in_class = {("", name): values.pop(name) for name in self._class_values() if name not in own}
            new = {
                name: each
                for name, each in values.items()
                if name not in roles.values or each is not roles.values[name]
            }
            state = dump_without_rows(instance.obj, new, roles.initial.objects if values else ())
            return msgspec.msgpack.encode((*instance.last_upgrade, state, dumps(in_class)))

    def read_attributes(self) -> bytes:
        with self._naming_errors("sent to another shard"):
            own = attributes_of(self._instance.obj)
            inherited = {name: each for name, each in self._class_values().items() if name not in own}
            return dump_without_rows(self._instance.obj, inherited)

    def _roles(self) -> AttributeRoles:
        shard = self._instance.services.shard
        is_only = shard.initial_shard_count <= 1 and not shard.last_move
        return AttributeRoles(self._instance.obj, self._class_values(), self._construct, is_only_shard=is_only)

    def _construct(self) -> InitialValues:
        """Run the constructor, and undo its effects on the class attributes and the global generators."""
        instance, generators = self._instance, self._instance.services.generators
        states, attributes = generators.saved(), instance.class_state.changed_attributes()
        instance.class_state.restore_attributes({})
        try:
            initial = InitialValues(instance.constructor, instance.loaded_class, instance.version)
            for _, name in attributes:
                initial.values.setdefault(name, copy.copy(getattr(instance.cls, name)))
            return initial
        finally:
            instance.class_state.restore_attributes(attributes)
            generators.restore(states)

    def _class_values(self) -> dict[str, Any]:
        return {name: value for (_, name), value in self._instance.class_state.changed_attributes().items()}

    def _values(self) -> dict[str, Any]:
        return self._class_values() | unpartitioned_attributes(self._instance.obj)

    def _class_digest(self) -> bytes:
        return value_digest(tuple(self._instance.last_upgrade))

    def _has_keys(self) -> bool:
        shard = self._instance.services.shard
        return shard.owned_slots is None or True in shard.owned_slots or bool(shard.move and shard.move.slots)

    # --- commands -----------------------------------------------------------------------------------------------------

    def seed(self, table_version: int, last_move: int, checksum: int, last_fragment: bytes) -> bool:
        """Replace the class and the object with a `read_seed`, unless the shard has advanced since it was surveyed.

        Return whether the shard is seeded for this version of the routing table.
        """
        instance, shard = self._instance, self._instance.services.shard
        data = shard.take_fragments(checksum) + last_fragment
        is_current = shard.last_move == last_move and table_version > shard.vacant_since
        if is_current and not self._has_keys() and crc32(data) == checksum:
            if data:
                version, packed, state, in_class = msgspec.msgpack.decode(data)
                loaded = instance.load_packed_class(packed) if version else instance.initial_class
                with self._naming_errors("loaded in a new shard"):
                    obj, class_values = _load(loaded, state), loads(in_class, loaded.names)
                self._adopt(loaded, Upgraded(version, packed), obj)
                instance.class_state.inherit_values(class_values)
            shard.vacant_since, shard.stray_write = table_version, None
        return shard.vacant_since == table_version

    def _adopt(self, loaded: LoadedClass, upgraded: Upgraded, obj: Any) -> None:
        """Replace the class and the object with those that another shard has sent."""
        self._instance.use_class(loaded, upgraded)
        self._instance.replace_object(obj)
        self._mover.after_upgrade(self._instance.routes)

    def vacate(self, number: int, table_version: int) -> None:
        """Record that the attributes are accounted for. If the move is aborted, the shard stops being vacant."""
        shard = self._instance.services.shard
        if (shard.last_move, shard.phase) == (number, SENDING):
            shard.vacant_since = table_version

    def stage(self, number: int, checksum: int, last_fragment: bytes) -> bool:
        """Try the merge hook on a `read_attributes`, and hold that until the move is decided. Return whether it is."""
        shard = self._instance.services.shard
        data = shard.take_fragments(checksum) + last_fragment
        if (shard.last_move, shard.phase) == (number, RECEIVED) and crc32(data) == checksum:
            with suppress(_DryRunOver):
                self._instance.atomically(partial(self._call_merge_hook, data, dry_run=True))
            shard.unmerged[number] = data
        return number in shard.unmerged

    def merge(self) -> None:
        """Merge the staged attributes of completed moves. If the hook raises, they stay staged."""
        shard = self._instance.services.shard
        for number, data in sorted(shard.unmerged.items()):
            if number < shard.last_move or shard.phase == MOVED:
                self._instance.atomically(partial(self._call_merge_hook, data))
                del shard.unmerged[number]

    def _call_merge_hook(self, data: bytes, *, dry_run: bool = False) -> None:
        with self._naming_errors(f"merged by {MERGE_HOOK}"):
            getattr(self._instance.obj, MERGE_HOOK)(_load(self._instance.loaded_class, data))
        if dry_run:
            raise _DryRunOver

    @contextmanager
    def _naming_errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except (BadCall, BadConfiguration, ClassNotLoadable):
            raise
        except Exception as error:
            raise BadCall(
                f"the attributes of a {self._instance.cls.__name__} cannot be {action} "
                f"({type(error).__name__}: {error}). Nothing was lost. Upgrade to a fixed class, then reshard again"
            ) from None

    def check(self) -> None:
        """Raise AssertionError unless the invariants hold."""
        shard = self._instance.services.shard
        assert not (shard.vacant_since and True in (shard.owned_slots or ())), "1: a vacant shard owns no slots"
        assert shard.last_move not in shard.unmerged or shard.phase in (RECEIVED, MOVED), "2: an abort unstages"


def unknown_values_message(class_name: str, names: list[str]) -> str:
    example = ", ".join(f'"{name}": ...' for name in names)
    return (
        f"cannot tell what {', '.join(f'{class_name}.{name}' for name in names)} must be in a new shard. Add "
        f"`def {SPLIT_HOOK}(self): return {{{example}}}` to the class, with the current value for a setting, an "
        "empty one for a counter or a cache, or a start for a sequence number. If its entries belong to keys, list it "
        "in `by_key` instead. Then upgrade the object and reshard again"
    )


def _digests(values: dict[str, Any]) -> dict[str, bytes]:
    return {name: digest for name, value in values.items() if (digest := value_digest(value))}


def _load(loaded: LoadedClass, state: bytes) -> Any:
    owner = Owner(loaded.cls)
    try:
        return owner.build(owner.load(loads, state, loaded.names))
    except (ImportError, MemoryError) as error:  # the problem may be specific to this node
        raise not_loadable_error(f"the attributes of a {loaded.cls.__name__} cannot be unpickled", error) from error
