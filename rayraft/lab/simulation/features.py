"""Which features a seed combines (swarm testing), and how each changes the plan of a run."""

from collections.abc import Collection
from dataclasses import replace
from itertools import combinations

from rayraft.lab.simulation.plan import (
    DISASTERS_WHILE_DAMAGED,
    DISK_LOSS_FAULTS,
    WRONG_DISK_FAULTS,
    AdminOperation,
    Disaster,
    Fault,
    Feature,
    Plan,
    Poison,
    random_stream,
)
from rayraft.lab.simulation.record import FeaturePair

# The share of the mixed runs that draw each feature. `random_plan` draws the others.
PROBABILITIES = {
    Feature.DISK: 0.3,
    Feature.SHARDS: 0.15,
    Feature.ARCHIVE: 0.2,
    Feature.COORDINATION: 0.2,
    Feature.UPGRADES: 0.3,
    Feature.BACKUPS: 0.3,
    Feature.TWO_OPERATORS: 0.4,
    Feature.WRONG_DISKS: 0.3,
    Feature.POISON_COMMANDS: 0.2,
    Feature.MISSING_MODULES: 0.2,
    Feature.BACKGROUND_SYNC: 0.4,
    Feature.GUARDS: 0.25,
    Feature.KEYS: 0.25,
    Feature.FRAGMENTS: 0.25,
    Feature.GROUP_COMMIT: 0.35,
    Feature.BANDWIDTH: 0.25,
    Feature.REPLAY_CHECK: 0.25,
    Feature.PLANNED_SNAPSHOTS: 0.25,
    Feature.STREAMED_QUERIES: 0.25,
}
# A Coordinator is one group in memory with timers of its own, and timers of a user's class do not move between shards.
UNSUPPORTED_PAIRS = [
    (Feature.SHARDS, Feature.COORDINATION),
    (Feature.SHARDS, Feature.TIMERS),
    (Feature.COORDINATION, Feature.DISK),
    (Feature.COORDINATION, Feature.TIMERS),
    (Feature.COORDINATION, Feature.GUARDS),
    (Feature.COORDINATION, Feature.KEYS),
    (Feature.COORDINATION, Feature.STREAMED_QUERIES),
    (Feature.COORDINATION, Feature.REPLAY_CHECK),  # it uses no packages
]
SUPPORTED_PAIRS: set[FeaturePair] = {*map(frozenset, combinations(Feature, 2))} - {*map(frozenset, UNSUPPORTED_PAIRS)}
LARGE_CHUNK_BYTES = 10_000  # for snapshots that include a class, or a shard's slots
APPLY_SECONDS = 0.0002  # for each entry, in the runs that limit the replay time
MESSAGE_LOSS, DUPLICATES = "message-loss", "duplicates"


def name_of(ingredient: Feature | Fault | Disaster) -> str:
    return ingredient.name.lower().replace("_", "-")


INGREDIENTS = (*map(name_of, Feature), *map(name_of, Fault), *map(name_of, Disaster), MESSAGE_LOSS, DUPLICATES)


def ingredients_of(plan: Plan) -> list[str]:
    """Return the names of a plan's features and faults."""
    names = {*map(name_of, plan.features), *map(name_of, plan.faults), *map(name_of, plan.disasters)}
    names |= {MESSAGE_LOSS} if plan.message_loss_probability else set()
    names |= {DUPLICATES} if plan.message_duplicate_probability else set()
    return [name for name in INGREDIENTS if name in names]


def random_features(seed: int) -> set[Feature]:
    rng = random_stream(seed, "swarm")
    return {feature for feature, probability in PROBABILITIES.items() if rng.random() < probability}


def with_features(
    plan: Plan, required: Collection[Feature], optional: Collection[Feature] = (), only: Collection[str] = INGREDIENTS
) -> Plan:
    """Add features to a `random_plan`. One that is not required gives way to another that it does not go with.

    Features and faults that are not named in ``only`` are left out.
    """
    features = {*plan.features, *required, *optional}
    for pair in UNSUPPORTED_PAIRS:
        if features.issuperset(pair):
            features.remove(pair[0] if pair[1] in required else pair[1])
    plan = replace(plan, features=frozenset(feature for feature in features if name_of(feature) in only))
    for feature, adjust in _ADJUSTMENTS.items():
        if plan.has(feature):
            plan = adjust(plan)
    operations = [
        one for one in plan.admin_operations if one is not AdminOperation.ADD_WITNESS or plan.has(Feature.WITNESSES)
    ]
    return replace(
        plan,
        witnesses=plan.witnesses if plan.has(Feature.WITNESSES) else 0,
        max_clock_drift=plan.max_clock_drift if plan.has(Feature.LEASES) else None,
        admin_operations=tuple(operations) if plan.has(Feature.MEMBERSHIP) else (),
        faults=tuple(fault for fault in plan.faults if name_of(fault) in only),
        disasters=tuple(disaster for disaster in plan.disasters if name_of(disaster) in only),
        message_loss_probability=plan.message_loss_probability if MESSAGE_LOSS in only else 0.0,
        message_duplicate_probability=plan.message_duplicate_probability if DUPLICATES in only else 0.0,
    )


def _with_large_snapshots(plan: Plan) -> Plan:
    return replace(plan, snapshot_chunk_bytes=max(plan.snapshot_chunk_bytes, LARGE_CHUNK_BYTES))


def _with_shards(plan: Plan) -> Plan:
    # Each shard has its own clients, which skip the calls whose keys are in another shard.
    return replace(_with_large_snapshots(plan), clients=1 + plan.clients // 5, think_time=plan.think_time / 2)


def _with_archive(plan: Plan) -> Plan:
    rng = random_stream(plan.seed, "disasters")
    disasters = [disaster for disaster in Disaster if rng.random() < 0.5] or [Disaster.DESTROY]
    if rng.random() < 0.3:  # damage needs a single group, which the other disasters rarely leave
        kept = [disaster for disaster in disasters if disaster in DISASTERS_WHILE_DAMAGED]
        disasters = [*kept, *[Disaster.STORE_DAMAGE] * (len(kept) + 1)]
    return replace(
        plan,
        disasters=tuple(disasters),
        archived_share=rng.choice((0.0, 0.1, 0.5)),
        snapshot_chunk_bytes=max(plan.snapshot_chunk_bytes, 400),
    )


def _with_wrong_disks(plan: Plan) -> Plan:
    rng = random_stream(plan.seed, "wrong disks")
    return replace(plan, faults=(*plan.faults, *rng.sample(WRONG_DISK_FAULTS, rng.randint(1, 3))))


def _with_missing_modules(plan: Plan) -> Plan:
    return replace(plan, missing_module_share=random_stream(plan.seed, "modules").choice((0.1, 0.2, 0.4)))


def _with_slow_disks(plan: Plan) -> Plan:
    # At the lowest latency, nodes keep switching between inline and background syncs.
    return replace(plan, sync_latency=random_stream(plan.seed, "syncs").choice((0.0014, 0.004, 0.01, 0.02)))


def _with_fragments(plan: Plan) -> Plan:
    return replace(plan, fragment_bytes=random_stream(plan.seed, "fragments").choice((20, 30, 40)))


def _with_bandwidth(plan: Plan) -> Plan:
    return replace(plan, link_bytes_per_second=random_stream(plan.seed, "bandwidth").choice((4_000, 20_000, 100_000)))


def _with_planned_snapshots(plan: Plan) -> Plan:
    rng = random_stream(plan.seed, "idle snapshots")
    return replace(
        plan,
        idle_snapshot_delay=rng.choice((0.1, 0.3, 1.0)),
        apply_seconds=APPLY_SECONDS,
        max_replay_time=APPLY_SECONDS * rng.choice((1, 3, 10)),
    )


def _with_poison_commands(plan: Plan) -> Plan:
    rng = random_stream(plan.seed, "poison")
    plan = replace(plan, poison_share=rng.choice((0.005, 0.02, 0.1)))
    # A node that survives a command may be the only one that has applied it, so no disk may leave for good.
    if plan.has(Feature.ARCHIVE) or (poison := rng.choice((Poison.ALL, *Poison))) is Poison.ALL:
        return plan
    if poison is Poison.UNTIL_RETRY:  # fast elections and a good network, so that a run has many repairs to race with
        plan = replace(
            plan,
            election_timeout=0.3,
            heartbeat_interval=0.1,
            idle_after=None,
            message_loss_probability=0.0,
            median_message_delay=0.002,
            message_delay_sigma=1.0,
            wake_latency=0.0,
            sync_latency=0.001,
            clients=min(plan.clients, 2),
            max_requests_in_flight=1,
            think_time=0.03,
            poison_share=0.1,
            faults=(Fault.CRASH, Fault.PARTITION, Fault.CLOG),
        )
    harmless = (AdminOperation.TRANSFER, AdminOperation.PREFER)
    return replace(
        plan,
        poison=poison,
        faults=tuple(fault for fault in plan.faults if fault not in DISK_LOSS_FAULTS),
        admin_operations=tuple(one for one in plan.admin_operations if one in harmless),
    )


_ADJUSTMENTS = {
    Feature.POISON_COMMANDS: _with_poison_commands,
    Feature.SHARDS: _with_shards,
    Feature.ARCHIVE: _with_archive,
    Feature.UPGRADES: _with_large_snapshots,
    Feature.WRONG_DISKS: _with_wrong_disks,
    Feature.MISSING_MODULES: _with_missing_modules,
    Feature.BACKGROUND_SYNC: _with_slow_disks,
    Feature.FRAGMENTS: _with_fragments,
    Feature.BANDWIDTH: _with_bandwidth,
    Feature.PLANNED_SNAPSHOTS: _with_planned_snapshots,
}
