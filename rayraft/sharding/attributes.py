"""The steps of a reshard that deal with the class and the unpartitioned attributes of added and removed shards."""

from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter

import msgspec
from msgspec.structs import replace

from rayraft.errors import BadCall
from rayraft.machine.sharding.attributes.commands import (
    READ_ATTRIBUTES,
    READ_SEED,
    SEARCH_FOR_SHARING,
    SEED_SHARD,
    STAGE_ATTRIBUTES,
    SURVEY_ATTRIBUTES,
    VACATE_SHARD,
    AttributeSurvey,
)
from rayraft.machine.sharding.attributes.drafts import RETRY_ADVICE, Draft, merge_advice
from rayraft.machine.sharding.routing_table import Move, Table
from rayraft.sharding.operations import Concurrently, ShardCommand, Steps

type Stage = Callable[[bytes], Steps[tuple[int, bytes]]]  # `stage_fragments` for the receiving shard


def survey_shards(shards: Iterable[int]) -> Steps[list[AttributeSurvey]]:
    results = yield Concurrently([ShardCommand(number, SURVEY_ATTRIBUTES, (), is_query=True) for number in shards])
    return [msgspec.msgpack.decode(result, type=AttributeSurvey) for result in results]


def attribute_obstacle(surveys: Sequence[AttributeSurvey], groups: int) -> str:
    """Return why the surveyed shards cannot become ``groups`` shards, or an empty string."""
    if groups > len(surveys):
        return _unnamed(surveys, is_shrinking=False)
    is_shrinking = any(each.has_keys for each in surveys[groups:])  # otherwise no row moves
    if is_shrinking and (unnamed := _unnamed(surveys, is_shrinking=True)):
        return unnamed
    losses = (_loss(number, surveys[number], surveys[0]) for number in range(groups, len(surveys)))
    return next(filter(None, losses), "")


def sharing_obstacle(surveys: Sequence[AttributeSurvey], table: Table) -> Steps[str]:
    """Return why the moves that ``table`` still needs would split an object in two, or an empty string."""
    for number, slots in table.leaving_slots().items():
        position = 0
        while surveys[number].may_share:
            obstacle, position = yield ShardCommand(number, SEARCH_FOR_SHARING, (slots, position), is_query=True)
            if obstacle:
                return str(obstacle)
            if not position:
                break
    return ""


def check_source(source: int, table: Table) -> Steps[None]:
    """Raise BadCall if an attribute that the hooks do not name has changed since the reshard began."""
    surveys = yield from survey_shards([source])
    if unnamed := _unnamed(surveys, is_shrinking=source >= table.groups):
        raise BadCall(unnamed + _way_back(source, table))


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
                f"shard {target} still holds {theirs.listed(theirs.per_shard)} from before it was removed, but its "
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
    if loss := _unnamed([source], is_shrinking=True) or _loss(move.source, source, target):
        raise BadCall(loss + _way_back(move.source, table))
    if source.has_merge_hook:
        checksum, rest = yield from stage((yield ShardCommand(move.source, READ_ATTRIBUTES, (), is_query=True)))
        if not (yield ShardCommand(move.target, STAGE_ATTRIBUTES, (move.number, checksum, rest))):
            return False
    yield ShardCommand(move.source, VACATE_SHARD, (move.number, table.version))
    return True


def _way_back(source: int, table: Table) -> str:
    return f", or go back with reshard({len(table.joined)})" if source >= table.groups else ""


def _unnamed(surveys: Sequence[AttributeSurvey], *, is_shrinking: bool) -> str:
    """Return the refusal for the changed attributes that the hooks do not name. The merge hook names those it uses."""
    serving = [each for each in surveys if each.has_keys]
    if variables := sorted({name for each in serving for name in each.changed_globals}):
        return (
            f"commands have changed the global or class variable {', '.join(variables)}, which a reshard cannot "
            "move. Nothing was lost. Upgrade to a class that uses an attribute instead. To keep the current value, "
            "give that class a command with merge=list that copies the variable into the attribute and then resets it "
            "to its first value. Call that command once, and reshard again"
        )
    names = {name for each in serving for name in each.unknown if not (is_shrinking and name in each.merged)}
    return surveys[0].refusal(_drafts(names, serving)) if names else ""


def _drafts(names: Iterable[str], surveys: Sequence[AttributeSurvey]) -> dict[str, Draft]:
    """Combine what the shards propose. A setting is the same on all of them."""
    drafts = {}
    for name in sorted(names):
        proposed = [each.drafts[name] for each in surveys if name in each.drafts] or [Draft(f"self.{name}")]
        draft = max(proposed, key=attrgetter("has_row_keys"))
        if len({each.digests.get(name) for each in surveys}) > 1:
            draft = replace(draft, is_per_shard=bool(draft.fresh))
        elif len(surveys) > 1:
            draft = replace(draft, has_row_keys=False)
        drafts[name] = draft
    return drafts


def _loss(number: int, leaving: AttributeSurvey, staying: AttributeSurvey) -> str:
    lost = sorted({*leaving.per_shard, *_differing_settings(leaving, staying)})
    if not lost or (leaving.has_merge_hook and leaving.has_keys):
        return ""
    problem = f"removing shard {number} would lose its {leaving.listed(lost)}"
    if leaving.has_merge_hook:
        return f"{problem}, which an older version did not merge. Reshard to the previous number of shards first"
    drafts = _drafts(leaving.per_shard, [leaving])  # settings that differ are not added up
    statements = [line for draft in drafts.values() for line in draft.merge]
    return f"{problem}. {merge_advice(statements, has_hook=False)}\n{RETRY_ADVICE}"


def _differing_settings(survey: AttributeSurvey, other: AttributeSurvey) -> set[str]:
    return {name for name in survey.settings if survey.digests[name] != other.digests.get(name)}
