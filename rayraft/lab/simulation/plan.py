"""The randomized settings of a simulation, derived from its seed. Each run omits some faults (swarm testing)."""

import enum
import random
from dataclasses import dataclass, replace

from rayraft.machine.wire.requests import Consistency
from rayraft.raft.ready import RaftConfig
from rayraft.replica import ReplicaConfig

HEARTBEAT_TIMEOUT = 6.0  # seconds without a heartbeat before a client process is declared dead


def random_stream(seed: int, name: str) -> random.Random:
    """Return an independent random generator for ``name``, so extra draws from it do not affect the others."""
    return random.Random(f"{seed}/{name}")


class Feature(enum.Enum):
    """What a run uses besides one Raft group with a key-value store in memory."""

    DISK = "disk"  # the store keeps its data in a DiskDict
    SHARDS = "shards"  # the object is resharded all the time
    ARCHIVE = "archive"
    COORDINATION = "coordination"  # the object is a Coordinator, with locks, queues, watches and workflows
    UPGRADES = "upgrades"
    WITNESSES = "witnesses"
    LEASES = "leases"
    BACKUPS = "backups"  # and restores from them
    TWO_OPERATORS = "two-operators"  # they change members, reshard, upgrade and repair concurrently
    WRONG_DISKS = "wrong-disks"  # foreign, cloned and rolled-back disks, which a `DiskGuard` keeps out
    MEMBERSHIP = "membership"  # membership changes and leadership transfers
    TIMERS = "timers"  # each append schedules a timer
    POISON_COMMANDS = "poison-commands"
    MISSING_MODULES = "missing-modules"  # some nodes cannot unpickle some arguments for a while
    BACKGROUND_SYNC = "background-sync"  # disks are slow, and nodes keep running during a sync
    GUARDS = "guards"  # clients wait in a method with ``when=``
    KEYS = "keys"  # clients repeat commands with idempotency keys
    FRAGMENTS = "fragments"  # even tiny requests are split
    GROUP_COMMIT = "group-commit"
    BANDWIDTH = "bandwidth"  # a link carries few bytes per second, so messages queue up
    REPLAY_CHECK = "replay-check"  # nodes restart with other package versions
    PLANNED_SNAPSHOTS = "planned-snapshots"  # when the object is idle, when a replay would be long, and before a stop
    STREAMED_QUERIES = "streamed-queries"  # clients send reads among their commands


class Poison(enum.Enum):
    """Which nodes a poison command crashes."""

    ALL = "every node, at every attempt"
    SOME = "a node at two attempts of three, until the faults heal"
    UNTIL_RETRY = "every node, but only at some of the attempts that an operator requests"


class Fault(enum.Enum):
    CRASH = "crash"  # a process crashes between event-loop iterations
    CRASH_IN_TURN = "crash in a turn"  # a process crashes between two side effects of an iteration
    BLACKOUT = "blackout"  # all processes crash at about the same time
    PAUSE = "pause"  # a process pauses between iterations
    STALL = "stall"  # a process stalls between two side effects of an iteration
    PARTITION = "partition"
    CLOG = "clog"  # messages on some links arrive seconds late, all at once
    SLOW_DISK = "slow disk"
    DISK_FAILURE = "disk failure"  # a sync fails, and the process exits
    FULL_DISK = "full disk"  # writes fail for a while
    DAMAGE = "damage"  # a bit flips in the stored log, hard state or snapshot; the node must never start again
    LOST_DISK = "lost disk"  # the disk is wiped; the node must never start again
    WRONG_DISK = "wrong disk"  # the node gets another node's disk and must not start from it
    ALARM = "false alarm"  # a node receives a false report that another node's process has exited
    CLOCK = "clock"  # a clock changes its rate
    WALL_CLOCK = "wall clock"  # the wall clock, which leaders write into the log, jumps
    ROLLED_BACK_DISK = "rolled-back disk"  # the node restarts from an old copy of its disk
    CLONED_DISK = "cloned disk"  # a second process starts from a copy, and gets the node's messages too
    FOREIGN_DISK = "foreign disk"  # a node of another group, with a higher term, sends under this node's ID


class Disaster(enum.Enum):
    """What happens to a whole cluster that has an archive, or to its store."""

    DESTROY = "cluster destroyed"
    RESTART = "cluster restarted"
    SHUT_DOWN = "cluster shut down"
    TAKE_OVER = "live cluster taken over"
    OLD_DISKS = "old disks come back"
    CLONE = "disks of a live cluster copied"
    MINORITY = "a minority of the disks survives"
    FOREIGN_DISKS = "another group's disks"
    STORE_OUTAGE = "store outage"
    THROTTLING = "store throttles"
    SLOW_PARTS = "snapshot uploads are slow"
    STORE_DAMAGE = "store loses objects"
    CLOCK_JUMP = "wall clocks jump"


# Fault kinds are hashed into the digest and cannot change. Output shows these names for the less obvious ones.
_DISPLAY_NAMES = {
    Fault.CRASH_IN_TURN.value: "mid-iteration crash",
    Fault.BLACKOUT.value: "crash of all nodes",
    Fault.CLOG.value: "delayed links",
    Fault.DAMAGE.value: "disk corruption",
    Fault.ALARM.value: "false crash report",
    Fault.CLOCK.value: "clock rate change",
    Fault.WALL_CLOCK.value: "wall clock jump",
    "worker dies": "worker crash",
    "worker cut off": "worker isolated",
}


def display_name(kind: str) -> str:
    """Return the name to show for a fault kind or counter."""
    return _DISPLAY_NAMES.get(kind, kind)


class PartitionShape(enum.Enum):
    """The shapes of a network partition."""

    ISOLATE_NODE = "one node isolated"
    ISOLATE_LEADERS = "every leader isolated"
    HALVES = "two sides"
    DROP_INBOUND = "one node cannot receive"
    DROP_OUTBOUND = "one node cannot send"
    ONE_WAY = "two sides, one-way"
    HALVES_WITH_BRIDGE_NODE = "two sides with a bridge node"
    RING_OF_MAJORITIES = "ring of overlapping majorities"


class AdminOperation(enum.Enum):
    """The kinds of admin requests that operators send."""

    ADD = "add a node"  # usually as a learner that is promoted later
    ADD_WITNESS = "add a witness"
    REMOVE = "remove a node"
    REPLACE = "replace a node"
    RESHAPE = "change several at once"
    DEMOTE = "demote a voter"
    TRANSFER = "transfer leadership"
    PREFER = "prefer a leader"


DISK_LOSS_FAULTS = {Fault.DAMAGE, Fault.LOST_DISK}
WRONG_DISK_FAULTS = (Fault.ROLLED_BACK_DISK, Fault.CLONED_DISK, Fault.FOREIGN_DISK)
HARMLESS_DISASTERS = (Disaster.FOREIGN_DISKS, Disaster.THROTTLING, Disaster.SLOW_PARTS, Disaster.CLOCK_JUMP)
# A takeover of a damaged archive is outside the guarantees, so only these happen until it is repaired.
DISASTERS_WHILE_DAMAGED = (
    *HARMLESS_DISASTERS,
    Disaster.RESTART,
    Disaster.SHUT_DOWN,
    Disaster.STORE_OUTAGE,
    Disaster.STORE_DAMAGE,
)


@dataclass(frozen=True, slots=True)
class Plan:
    """The settings of one run. Times are in simulated seconds."""

    seed: int
    nodes: int
    seconds: float  # duration of the fault phase, after which everything heals
    election_timeout: float
    heartbeat_interval: float
    message_loss_probability: float
    message_duplicate_probability: float
    max_duplicate_delay: float  # the maximum extra delay of a duplicate message
    median_message_delay: float  # median message delay
    message_delay_sigma: float  # log-normal sigma; above 1, some messages are very late
    wake_latency: float  # how long an idle process takes to read a message, so several can queue up
    sync_latency: float
    snapshot_entries: int
    snapshot_trailing: int
    snapshot_delay: float
    digest_entries: int
    snapshot_chunk_bytes: int
    cache_bytes: int
    max_append_bytes: int
    max_apply_bytes: int
    commit_notice_delay: float
    standby_delay: float
    clients: int
    max_requests_in_flight: int
    think_time: float
    faults: tuple[Fault, ...]
    partition_shapes: tuple[PartitionShape, ...]
    fault_interval: float
    fault_burst_seconds: float  # approximate length of a burst of faults
    # Approximate time between bursts, in which the group does work that the next burst can disrupt.
    seconds_between_fault_bursts: float
    # The slowest and fastest clock rates. Without ``drift``, most rates are near 1.
    clock_rates: tuple[float, float] = (0.5, 2.0)
    # The clock drift bound that all nodes assume and all clocks obey; None disables leases.
    max_clock_drift: float | None = None
    witnesses: int = 0  # in the initial configuration
    session_ttl_ms: int = 0  # 0 selects the default TTL, which is longer than any run
    session_end_probability: float = 0.0  # the probability that a client with no command in flight replaces its session
    consistencies: tuple[Consistency, ...] = (Consistency.LINEARIZABLE,)  # the read modes in use
    max_read_staleness: float = 0.0  # the maximum staleness that stale reads accept
    admin_operations: tuple[AdminOperation, ...] = ()
    admin_operation_interval: float = 1.0
    max_promotion_lag: int = 1000
    idle_after: float | None = None  # idle time after which a leader sends heartbeats less often
    features: frozenset[Feature] = frozenset()  # set them with `with_features`, which adjusts the other fields
    disasters: tuple[Disaster, ...] = ()
    archived_share: float = 0.0  # of the commands, which wait for the archive
    poison: Poison = Poison.ALL
    poison_share: float = 0.0  # of the commands
    missing_module_share: float = 0.0  # of the time
    fragment_bytes: int = 0  # requests of more than twice this size are split; 0 splits none
    link_bytes_per_second: int = 0  # 0 means no limit
    idle_snapshot_delay: float | None = None
    apply_seconds: float = 0.0  # the time that an entry takes to apply
    max_replay_time: float | None = None
    shard: int = 0  # this group's shard number

    def has(self, feature: Feature) -> bool:
        return feature in self.features

    @property
    def operators(self) -> int:
        """The number of concurrent operators of each kind."""
        return 1 + self.has(Feature.TWO_OPERATORS)

    @property
    def starts_with_latest_rules(self) -> bool:
        return self.has(Feature.KEYS) or self.has(Feature.STREAMED_QUERIES)

    @property
    def records_outcomes(self) -> bool:
        """Whether nodes record outcomes and packages, as they do for a user's class. Idle snapshots need that too."""
        has_use = self.has(Feature.REPLAY_CHECK) or self.has(Feature.PLANNED_SNAPSHOTS)
        return has_use and not self.has(Feature.COORDINATION)

    def describe(self) -> str:
        """Return a human-readable summary of the plan."""
        cuts = ", ".join(cut.value for cut in self.partition_shapes) if Fault.PARTITION in self.faults else "none"
        ttl = f"{self.session_ttl_ms} ms" if self.session_ttl_ms else "default"
        faults = ", ".join(display_name(fault.value) for fault in (*self.faults, *dict.fromkeys(self.disasters)))
        return (
            f"seed {self.seed}: {self.nodes} nodes, {self.seconds:g} s with faults, election timeout "
            f"{self.election_timeout} s\n"
            f"features: {', '.join(one.value for one in Feature if self.has(one)) or 'none'}\n"
            f"network: loss {self.message_loss_probability:.0%}, duplicates {self.message_duplicate_probability:.0%} "
            f"(late by up to {self.max_duplicate_delay:.1f} s), delay {1000 * self.median_message_delay:.2f} ms "
            f"(spread {self.message_delay_sigma}); sync {1000 * self.sync_latency:.2f} ms\n"
            f"workload: {self.clients} clients, each with up to {self.max_requests_in_flight} requests in flight; a "
            f"snapshot every {self.snapshot_entries} entries, keeping {self.snapshot_trailing}\n"
            f"clocks: rates {self.clock_rates[0]:.2f} to {self.clock_rates[1]:.2f}, drift bound "
            f"{self.max_clock_drift}; session TTL {ttl}, ended early {self.session_end_probability:.0%}; reads: "
            f"{', '.join(one.name.lower() for one in self.consistencies)}\n"
            f"operators: {', '.join(one.value for one in self.admin_operations) or 'none'}; witnesses: "
            f"{self.witnesses}\n"
            f"faults: {faults or 'none'}; partitions: {cuts}"
        )

    def replica_config(self, node: int) -> ReplicaConfig:
        raft = RaftConfig(
            node,
            election_timeout=self.election_timeout,
            heartbeat_interval=self.heartbeat_interval,
            max_append_bytes=self.max_append_bytes,
            max_inflight_messages=4,
            cache_bytes=self.cache_bytes,
            commit_notice_delay=self.commit_notice_delay,
            standby_delay=self.standby_delay,
            idle_after=self.idle_after,
            idle_heartbeat_interval=2 * self.election_timeout,
            max_apply_bytes=self.max_apply_bytes,
            max_clock_drift=self.max_clock_drift,
            max_promotion_lag=self.max_promotion_lag,
        )
        return ReplicaConfig(
            raft,
            snapshot_entries=self.snapshot_entries,
            snapshot_trailing=self.snapshot_trailing,
            digest_entries=self.digest_entries,
            max_entry_bytes=300,
            silence=HEARTBEAT_TIMEOUT,
            idle_snapshot_delay=self.idle_snapshot_delay,
            max_replay_time=self.max_replay_time,
        )

    def draw_clock_rate(self, rng: random.Random) -> float:
        """Pick a random speed for a node's clock. Unless a clock drift bound is set, most speeds are near 1."""
        low, high = self.clock_rates
        if self.max_clock_drift is not None and rng.random() < 0.5:
            return rng.choice((low, high))
        if self.max_clock_drift is None and rng.random() < 0.8:
            low, high = 0.9, 1.1
        return rng.uniform(low, high)


def random_plan(seed: int, nodes: int | None, seconds: float) -> Plan:
    """Return the settings of one group in memory. Its features are those of Raft itself, and timers."""
    rng = random_stream(seed, "plan")
    count = nodes or rng.choice((3, 3, 5))
    timeout = rng.choice((0.5, 1.0, 1.0))

    def sometimes(probability: float, low: float, high: float) -> float:
        return rng.uniform(low, high) if rng.random() < probability else 0.0

    share = rng.choice((0.15, 0.35, 0.7))  # a run with few fault kinds explores each of them more deeply
    faults = tuple(fault for fault in Fault if fault not in WRONG_DISK_FAULTS and rng.random() < share)
    heartbeat = timeout * rng.choice((0.2, 0.35, 0.35))
    rng.getrandbits(128)  # unused, but the regression seeds in the tests depend on this draw
    plan = Plan(
        seed=seed,
        nodes=count,
        seconds=seconds,
        election_timeout=timeout,
        heartbeat_interval=heartbeat,
        message_loss_probability=sometimes(0.6, 0.0, 0.3),
        message_duplicate_probability=sometimes(0.6, 0.0, 0.5),
        max_duplicate_delay=timeout * sometimes(0.6, 1.0, 20.0),
        median_message_delay=timeout * rng.choice((0.0005, 0.002, 0.01, 0.03)),
        message_delay_sigma=rng.choice((0.2, 1.0, 1.5, 2.0)),
        wake_latency=timeout * rng.choice((0.0, 0.01, 0.02, 0.03)),
        sync_latency=timeout * rng.choice((0.0002, 0.001, 0.01, 0.03)),
        snapshot_entries=rng.choice((10, 10, 10, 20, 50, 100)),
        snapshot_trailing=rng.choice((0, 0, 2, 10)),
        snapshot_delay=rng.choice((0.0, 0.0, 0.05, 0.5)),
        standby_delay=timeout * random_stream(seed, "standby").choice((0.0, 0.02, 0.1)),
        digest_entries=random_stream(seed, "digests").choice((0, 0, 5, 30)),
        snapshot_chunk_bytes=rng.choice((150, 400, 100_000)),
        cache_bytes=rng.choice((0, 500, 1 << 20)),
        max_append_bytes=rng.choice((1, 300, 1 << 20)),
        max_apply_bytes=rng.choice((1, 500, 1 << 20)),
        commit_notice_delay=timeout * rng.choice((0.0, 0.02, 0.02, 0.05)),
        clients=rng.choice((2, 3, 5)),
        max_requests_in_flight=rng.choice((1, 3, 6)),
        think_time=rng.choice((0.08, 0.2, 0.4)),
        faults=faults,
        partition_shapes=tuple(cut for cut in PartitionShape if rng.random() < 0.5) or tuple(PartitionShape),
        fault_burst_seconds=timeout * rng.choice((3.0, 6.0, 12.0)),
        seconds_between_fault_bursts=timeout * rng.choice((2.0, 4.0, 8.0)),
        fault_interval=timeout * rng.choice((0.5, 1.0, 2.0, 4.0)),
        idle_after=random_stream(seed, "idle").choice((None, 0.0, timeout / 2)),
    )
    plan = _with_optional_raft_features(plan, random_stream(seed, "features"))
    theme = rng.random()
    if theme < 0.25:
        plan = _with_stale_leaders(plan, rng) if theme < 0.15 else _with_stale_leases(plan, rng)
    is_used = {
        Feature.WITNESSES: plan.witnesses or AdminOperation.ADD_WITNESS in plan.admin_operations,
        Feature.LEASES: plan.max_clock_drift is not None,
        Feature.MEMBERSHIP: plan.admin_operations,
        Feature.TIMERS: random_stream(seed, "rings").random() < 0.3,
    }
    return replace(plan, features=frozenset(feature for feature, used in is_used.items() if used))


def _with_optional_raft_features(plan: Plan, rng: random.Random) -> Plan:
    """Return ``plan`` with a random subset of optional features, such as leases, witnesses and membership changes."""
    drift, rates = None, plan.clock_rates
    if rng.random() < 0.35:
        drift = rng.choice((0.02, 0.1, 0.3))
        slowest = 1.0 - drift * rng.random()
        rates = slowest, slowest / (1.0 - drift)  # as far apart as the bound allows
    share = rng.choice((0.0, 0.25, 0.5, 0.8))
    operations = tuple(one for one in AdminOperation if rng.random() < share)
    # An entry may exist only on a witness and one full node, so a group with a witness must not lose a disk.
    if DISK_LOSS_FAULTS & set(plan.faults) or plan.nodes < 3:
        operations = tuple(one for one in operations if one is not AdminOperation.ADD_WITNESS)
        witnesses = 0
    else:
        witnesses = int(rng.random() < 0.3)
    others = (Consistency.LEASE, Consistency.FOLLOWER, Consistency.STALE)
    return replace(
        plan,
        max_clock_drift=drift,
        clock_rates=rates,
        witnesses=witnesses,
        session_ttl_ms=rng.choice((0, 0, 500, 2_000)),
        consistencies=(Consistency.LINEARIZABLE, *(one for one in others if rng.random() < 0.5)),
        max_read_staleness=plan.election_timeout * rng.choice((0.3, 1.0, 4.0)),
        admin_operations=operations,
        admin_operation_interval=plan.election_timeout * rng.choice((0.3, 1.0, 2.0, 4.0)),
        max_promotion_lag=rng.choice((0, 5, 1000)),
        session_end_probability=rng.choice((0.0, 0.0, 0.2)),
    )


def _with_stale_leaders(plan: Plan, rng: random.Random) -> Plan:
    """Return a variant of ``plan`` that isolates leaders and delivers late duplicates of old responses."""
    return replace(
        plan,
        max_clock_drift=None,
        message_duplicate_probability=rng.uniform(0.3, 0.5),
        max_duplicate_delay=plan.election_timeout * rng.uniform(4.0, 12.0),
        message_loss_probability=min(plan.message_loss_probability, 0.05),
        clients=5,
        faults=(Fault.PARTITION, *((Fault.CRASH,) if rng.random() < 0.3 else ())),
        partition_shapes=(PartitionShape.ISOLATE_LEADERS, PartitionShape.HALVES),
        fault_interval=plan.election_timeout * 5.0,
        fault_burst_seconds=plan.seconds,
        seconds_between_fault_bursts=plan.election_timeout,
    )


def _with_stale_leases(plan: Plan, rng: random.Random) -> Plan:
    """Return a variant of ``plan`` with maximum clock drift, isolated leaders and late responses."""
    drift = rng.choice((0.1, 0.3, 0.3))
    reshaping = tuple(one for one in (AdminOperation.TRANSFER, AdminOperation.PREFER) if rng.random() < 0.5)
    return replace(
        plan,
        max_clock_drift=drift,
        clock_rates=(1.0 - drift, 1.0),
        message_duplicate_probability=rng.uniform(0.2, 0.5),
        max_duplicate_delay=plan.election_timeout * rng.uniform(0.5, 4.0),
        message_loss_probability=min(plan.message_loss_probability, 0.05),
        consistencies=(Consistency.LINEARIZABLE, Consistency.LEASE, Consistency.LEASE, Consistency.STALE),
        admin_operations=reshaping,
        faults=tuple(
            fault
            for fault in (Fault.PARTITION, Fault.PARTITION, Fault.ALARM, Fault.CRASH, Fault.CLOG, Fault.PAUSE)
            if fault is Fault.PARTITION or rng.random() < 0.5
        ),
        partition_shapes=(PartitionShape.ISOLATE_LEADERS, PartitionShape.ISOLATE_NODE, PartitionShape.HALVES),
        fault_interval=plan.election_timeout * rng.choice((1.0, 3.0)),
        fault_burst_seconds=plan.seconds,
        seconds_between_fault_bursts=plan.election_timeout,
    )
