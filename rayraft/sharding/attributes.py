"""The steps of a reshard that deal with the class and the unpartitioned attributes of added and removed shards."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TypeAlias

import msgspec

from rayraft.errors import BadCall
from rayraft.machine.sharding.attributes.commands import (
    READ_ATTRIBUTES,
    READ_SEED,
    SEED_SHARD,
    STAGE_ATTRIBUTES,
    SURVEY_ATTRIBUTES,
    VACATE_SHARD,
    AttributeSurvey,
    unknown_values_message,
)
from rayraft.machine.sharding.attributes.roles import MERGE_HOOK
from rayraft.machine.sharding.routing_table import Move, Table
from rayraft.sharding.operations import Concurrently, ShardCommand, Steps

Stage: TypeAlias = Callable[[bytes], Steps[tuple[int, bytes]]]  # `stage_fragments` for the receiving shard


def survey_shards(shards: Iterable[int]) -> Steps[list[AttributeSurvey]]:
    results = yield Concurrently([ShardCommand(number, SURVEY_ATTRIBUTES, (), is_query=True) for number in shards])
    return [msgspec.msgpack.decode(result, type=AttributeSurvey) for result in results]


def attribute_obstacle(surveys: Sequence[AttributeSurvey], groups: int) -> str:
    """Return why the surveyed shards cannot become ``groups`` shards, or an empty string."""
    first = surveys[0]
    if groups > len(surveys):
        unknown = {*first.unknown}
        for other in surveys[1:]:
            if other.has_keys and other.class_digest == first.class_digest:
                unknown.update(other.unknown)
                unknown |= (_differing_settings(first, other) | _differing_settings(other, first)) - {*first.given}
        return unknown_values_message(first.class_name, sorted(unknown)) if unknown else ""
    return next(filter(None, (_loss(number, surveys[number], first) for number in range(groups, len(surveys)))), "")


def seed_shard(source: int, target: int, table: Table, last_move: int, stage: Stage) -> Steps[bool]:
    """Give a shard without keys the class and the settings of ``source``. Return False if it has advanced meanwhile."""
    [theirs] = yield from survey_shards([target])
    if theirs.has_keys:  # during a move, it has been seeded and has received a page
        return table.move is not None and table.move.target == target
    if theirs.per_shard:  # an older version drained it without merging, so this is the only copy
        [ours] = yield from survey_shards([source])
        differing = _differing_settings(ours, theirs) | _differing_settings(theirs, ours)
        if differing or ours.class_digest != theirs.class_digest:
            raise BadCall(
                f"shard {target} still holds {_listed(theirs, theirs.per_shard)} from before it was removed, but its "
                "class or settings are out of date. Read these values from that shard, shut it down, move its "
                "directories and archive away, and reshard again"
            )
        return True
    seed = yield ShardCommand(source, READ_SEED, (theirs.class_digest, theirs.digests), is_query=True)
    checksum, rest = yield from stage(seed)
    return bool((yield ShardCommand(target, SEED_SHARD, (table.version, last_move, checksum, rest))))


def hand_over_attributes(move: Move, table: Table, stage: Stage) -> Steps[bool]:
    """Stage the attributes of a source that serves no more keys, or raise BadCall if they would be lost.

    Return whether the source may let go of its last rows.
    """
    source, target = yield from survey_shards([move.source, move.target])
    if loss := _loss(move.source, source, target):
        raise BadCall(f"{loss}, or go back with reshard({len(table.joined)})")
    if source.has_merge_hook:
        checksum, rest = yield from stage((yield ShardCommand(move.source, READ_ATTRIBUTES, (), is_query=True)))
        if not (yield ShardCommand(move.target, STAGE_ATTRIBUTES, (move.number, checksum, rest))):
            return False
    yield ShardCommand(move.source, VACATE_SHARD, (move.number, table.version))
    return True


def _loss(number: int, leaving: AttributeSurvey, staying: AttributeSurvey) -> str:
    lost = sorted({*leaving.per_shard, *_differing_settings(leaving, staying)})
    if not lost or (leaving.has_merge_hook and leaving.has_keys):
        return ""
    problem = f"removing shard {number} would lose its {_listed(leaving, lost)}"
    if leaving.has_merge_hook:
        return f"{problem}, which an older version did not merge. Reshard to the previous number of shards first"
    return (
        f"{problem}. Add `def {MERGE_HOOK}(self, other)` to the class, to combine the attributes of the removed shard "
        "`other` with its own. Then upgrade the object and reshard again"
    )


def _differing_settings(survey: AttributeSurvey, other: AttributeSurvey) -> set[str]:
    return {name for name in survey.settings if survey.digests[name] != other.digests.get(name)}


def _listed(survey: AttributeSurvey, names: Iterable[str]) -> str:
    return ", ".join(f"{survey.class_name}.{name}" for name in names)
