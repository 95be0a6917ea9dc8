"""The internal queries and commands that seed an empty shard, and merge the attributes of a drained one."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final
from zlib import crc32

import msgspec

from rayraft.errors import BadCall
from rayraft.machine.code.callers import CallerVersions
from rayraft.machine.code.classes import LoadedClass, Upgraded
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.instance import Instance
from rayraft.machine.pickling.recursion import dumps
from rayraft.machine.pickling.unpickling import loads
from rayraft.machine.sharding.attributes.changes import MERGE_HOOK, SPLIT_HOOK, AttributeChanges
from rayraft.machine.sharding.attributes.copies import MISSING, dump_without_rows, load_copy, value_digest
from rayraft.machine.sharding.attributes.drafts import Draft, advice, draft_for
from rayraft.machine.sharding.attributes.initial import class_values
from rayraft.machine.sharding.attributes.inspection import ShardInspector, naming_errors
from rayraft.machine.sharding.attributes.trimming import FIND_COPIES, Trimmer
from rayraft.machine.sharding.by_key import declared_attributes
from rayraft.machine.sharding.moves.commands import READ_PAGE, Mover
from rayraft.machine.sharding.moves.partitions import count_keys
from rayraft.machine.sharding.moves.state import MOVED, RECEIVED, SENDING

# Queries.
SURVEY_ATTRIBUTES: Final = "__rayraft_survey_attributes__"
READ_SEED: Final = "__rayraft_read_seed__"
READ_ATTRIBUTES: Final = "__rayraft_read_attributes__"
SEARCH_FOR_SHARING: Final = "__rayraft_search_for_sharing__"
RESHARD_QUERIES: Final = {SURVEY_ATTRIBUTES, READ_SEED, READ_ATTRIBUTES, SEARCH_FOR_SHARING, READ_PAGE, FIND_COPIES}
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
    # The next three list only attributes that differ from their initial values.
    settings: list[str] = []  # the split hook gives their current values
    per_shard: list[str] = []  # the others, which would be lost with this shard
    unknown: list[str] = []  # the split hook does not name them
    given: list[str] = []  # by the split hook
    has_timers: bool = False  # that cannot move with keys
    merged: list[str] = []  # the unknown attributes that the merge hook uses
    drafts: dict[str, Draft] = {}  # for the changed attributes
    by_key: tuple[str, ...] = ()
    has_split_hook: bool = False
    may_share: bool = False  # whether to send `SEARCH_FOR_SHARING`
    changed_globals: list[str] = []  # which no hook can name

    def listed(self, names: Iterable[str]) -> str:
        return ", ".join(f"{self.class_name}.{name}" for name in sorted(names))

    def advice(self, drafts: Mapping[str, Draft]) -> str:
        hooks = [SPLIT_HOOK] * self.has_split_hook + [MERGE_HOOK] * self.has_merge_hook
        return advice(drafts, self.by_key, hooks)

    def refusal(self, drafts: Mapping[str, Draft]) -> str:
        """Return the error for changed attributes that the hooks do not name."""
        return (
            f"cannot tell what a reshard must do with {self.listed(drafts)}: not in `by_key`, not named by "
            f"{SPLIT_HOOK}, and different from a newly constructed object. Nothing was lost. {self.advice(drafts)}"
        )


class _DryRunOver(Exception):
    pass


class AttributeCommands:
    """The side of one state machine that deals with unpartitioned attributes.

    1. A vacant shard owns no slots, and nothing in its object is needed. Only a shard without slots is seeded.
    2. The attributes of a drained shard are merged once, if and only if its last move succeeds.
    3. Constructors and the split hook run only in queries, so no outcome of these commands depends on them.
    """

    def __init__(self, instance: Instance, mover: Mover, inspector: ShardInspector) -> None:
        self._instance, self._mover, self._inspector = instance, mover, inspector
        trimmer = Trimmer(instance, mover)
        self.queries: dict[str, Callable[..., Any]] = {
            SURVEY_ATTRIBUTES: self.survey,
            READ_SEED: self.read_seed,
            READ_ATTRIBUTES: self.read_attributes,
            SEARCH_FOR_SHARING: inspector.search_for_sharing,
            **trimmer.queries,
        }
        self.commands: dict[str, Callable[..., Any]] = {
            SEED_SHARD: self.seed,
            VACATE_SHARD: self.vacate,
            STAGE_ATTRIBUTES: self.stage,
            MERGE_ATTRIBUTES: self.merge,
            **trimmer.commands,
        }

    # --- queries ------------------------------------------------------------------------------------------------------

    def survey(self) -> bytes:
        """Describe the attributes. Raise BadConfiguration if the class of a shard with keys cannot be resharded."""
        shard, survey = self._instance.services.shard, self._survey_of_class()
        if survey.has_keys:
            survey.obstacle, survey.has_timers = self._mover.obstacle_to_sharding(), self._mover.has_unmovable_timers()
        with naming_errors(self._instance, "read"):
            changes = self._inspector.changes()
            if survey.has_keys or (shard.last_move and not shard.vacant_since):
                self._add_changes(survey, changes)
            else:  # hidden data and initial rows match no other shard's, so that they get replaced
                rows = ["rows"] if count_keys(self._instance.obj) else []
                survey.digests = _digests(changes.values) | dict.fromkeys([*changes.hidden, *rows], b"")
        return msgspec.msgpack.encode(survey)

    def _survey_of_class(self) -> AttributeSurvey:
        cls = self._instance.cls
        return AttributeSurvey(
            cls.__name__,
            self._class_digest(),
            {},
            has_merge_hook=hasattr(cls, MERGE_HOOK),
            has_keys=self._has_keys(),
            by_key=declared_attributes(cls),
            has_split_hook=hasattr(cls, SPLIT_HOOK),
        )

    def _add_changes(self, survey: AttributeSurvey, changes: AttributeChanges) -> None:
        survey.digests = changes.digests
        survey.given = [*changes.given]
        survey.settings = changes.settings()
        survey.per_shard = [name for name in changes.changed if name not in survey.settings]
        survey.unknown = [name for name in changes.changed if name not in changes.given]
        survey.merged = changes.merged(survey.unknown)
        survey.drafts = {name: draft_for(self._instance, changes, name) for name in changes.changed}
        survey.may_share = self._inspector.may_share()
        survey.changed_globals = changes.changed_globals()

    def read_seed(self, class_digest: bytes, digests: dict[str, bytes]) -> bytes:
        """Return the class and the state for an empty shard, or b"" if its survey shows that it has them."""
        instance = self._instance
        with naming_errors(instance, "copied to a new shard"):
            changes = self._inspector.changes()
            if unnamed := changes.unnamed():
                drafts = {name: draft_for(instance, changes, name) for name in unnamed}
                raise BadCall(self._survey_of_class().refusal(drafts))
            values = changes.values_for_new_shard()
            is_comparable = values.keys() <= changes.values.keys()
            if is_comparable and (class_digest, digests) == (self._class_digest(), _digests(values)):
                return b""
            own = attributes_of(instance.obj)
            in_class = {("", name): values.pop(name) for name in class_values(instance) if name not in own}
            # Leaving out the live values lets the object take back a queue that ``__getstate__`` drains and replaces.
            new = {name: each for name, each in values.items() if each is not own.get(name, MISSING)}
            state = dump_without_rows(instance.obj, new, changes.initial.objects if changes.hidden else ())
            edits = instance.services.caller_versions.saved()  # none while a node runs 3.0.0, which expects four items
            return msgspec.msgpack.encode((*instance.last_upgrade, state, dumps(in_class), *edits))

    def read_attributes(self) -> bytes:
        with naming_errors(self._instance, "sent to another shard"):
            own = attributes_of(self._instance.obj)
            inherited = {name: each for name, each in class_values(self._instance).items() if name not in own}
            return dump_without_rows(self._instance.obj, inherited)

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
                version, packed, state, in_class, *edits = msgspec.msgpack.decode(data)
                loaded = instance.load_packed_class(packed) if version else instance.initial_class
                with naming_errors(self._instance, "loaded in a new shard"):
                    obj, inherited = load_copy(loaded, state), loads(in_class, loaded.names)
                self._adopt(loaded, Upgraded(version, packed), obj)
                instance.class_state.inherit_values(inherited)
                instance.services.caller_versions = CallerVersions(edits)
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
        with naming_errors(self._instance, f"merged by {MERGE_HOOK}"):
            getattr(self._instance.obj, MERGE_HOOK)(load_copy(self._instance.loaded_class, data))
        if dry_run:
            raise _DryRunOver

    def check(self) -> None:
        """Raise AssertionError unless the invariants hold."""
        shard = self._instance.services.shard
        assert not (shard.vacant_since and True in (shard.owned_slots or ())), "1: a vacant shard owns no slots"
        assert shard.last_move not in shard.unmerged or shard.phase in (RECEIVED, MOVED), "2: an abort unstages"


def _digests(values: dict[str, Any]) -> dict[str, bytes]:
    return {name: digest for name, value in values.items() if (digest := value_digest(value))}
