"""A chaos run: start the machines, a group and clients, inject faults, and return the outcome."""

import contextlib
import random
import threading
import time
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import combinations, pairwise
from pathlib import Path
from typing import Any, Final

from rich.console import Console
from rich.markup import escape

from rayraft.lab import stats
from rayraft.lab.chaos import sync_errors
from rayraft.lab.chaos.admin import load_bulk_data
from rayraft.lab.chaos.final_check import FinalCheck, Findings
from rayraft.lab.chaos.group import Group
from rayraft.lab.chaos.load import LoadController
from rayraft.lab.chaos.nemesis import MAX_SHARDS, Injection, Nemesis
from rayraft.lab.chaos.records import NodeObservation
from rayraft.lab.chaos.schedule import (
    POWER_FAULTS,
    UNSHARDED_FAULTS,
    Fault,
    FaultKind,
    random_schedule,
    repeated_schedule,
)
from rayraft.lab.chaos.station import BULK_CLIENT_SUFFIX, ClientPlan
from rayraft.lab.chaos.testbed import certificates, disks
from rayraft.lab.chaos.testbed.delay import NO_DELAY, Delay
from rayraft.lab.chaos.testbed.machines import HEAD, BedError, Machines, RayOptions
from rayraft.lab.chaos.work import count_worker_actions
from rayraft.lab.threads import in_background
from rayraft.ray.admin.deadlines import FOREVER, deadline
from rayraft.ray.settings import Settings
from rayraft.replica.log_sync import FORCE_BACKGROUND_ENV_VAR
from rayraft.util.console import format_duration

SMALL_DISK_BYTES: Final = 256 << 20
SMALL_DISK_BYTES_FOR_BULK_DATA: Final = 1 << 30
# How long Ray nodes keep running without the head, and when the head declares them dead. A restarted machine gets its
# node back only after that. It refuses the health checks at once, so they take 4 s. Those of a partitioned machine
# time out and take 37 s, which exceeds the longest partition plus TCP's next retransmission.
RAY_ENVIRONMENT: Final = {
    "RAY_gcs_rpc_server_reconnect_timeout_s": "600",
    "RAY_health_check_period_ms": "400",
    "RAY_health_check_timeout_ms": "3000",
    "RAY_health_check_failure_threshold": "11",
    # Nothing reads these reports, which cost CPU time on every machine.
    "RAY_task_events_report_interval_ms": "0",
    "RAY_enable_timeline": "0",
    "RAY_event_stats": "0",
    "RAY_enable_metrics_collection": "0",
    "RAY_raylet_report_resources_period_milliseconds": "1000",
}
# How long after `ChaosPlan.minutes` the last recovery and the final check may end. The rest of two minutes is for
# starting Python, removing the machines and writing the report.
RECOVERY_OVERTIME_SECONDS: Final = 60.0
CHECK_OVERTIME_SECONDS: Final = 95.0
MIN_MIXED_FEATURES: Final = 2
WARM_UP_SECONDS: Final = 2.0
ROUND_TRIP_SAMPLES: Final = 5  # per pair of machines
JOURNAL_POLL_SECONDS: Final = 0.5
THROUGHPUT_WINDOW_SECONDS: Final = 5.0  # the window for the throughput in the status line
CLIENT_MACHINES: Final = frozenset({1, 2})  # the machines that run clients in a measurement; no fault affects both
NO_FAULT_LABEL: Final = "no fault"  # the key in `Outcome.gaps` for the intervals between faults


@dataclass(frozen=True, slots=True)
class ChaosPlan:
    minutes: float = 2.0
    seed: int = 0
    machines: int = 5
    kinds: tuple[FaultKind, ...] = UNSHARDED_FAULTS
    repeats: int | None = None  # measurement mode: inject each kind this many times instead of a random schedule
    pause_s: float = 0.0  # between a client's calls
    election_timeout: float = Settings().election_timeout
    links: bool = True  # as in `Settings`
    out: Path = Path("chaos-out")
    shards: int | None = None  # the initial shard count; None for an unsharded object
    delay: Delay = NO_DELAY
    disk: bool = False  # whether the object is a `DiskKeyValue` with bulk data
    archive: bool = False  # whether the object has an archive
    tls: bool = False  # whether Ray and the links use TLS
    gateway: bool = False  # whether half of the clients connect through a gateway
    saturate: bool = False  # whether the clients keep their full load when no CPU is idle

    def mixed(self) -> ChaosPlan:
        """Return this plan with additional features, which the seed chooses. It leaves ``kinds`` unchanged."""
        rng, chosen = random.Random(f"features {self.seed}"), list[str]()
        while len(chosen) < MIN_MIXED_FEATURES:
            chosen = [name for name in ("shards", "disk", "archive", "tls", "gateway") if rng.random() < 0.5]
        values: dict[str, Any] = {name: rng.randint(1, MAX_SHARDS) if name == "shards" else True for name in chosen}
        return replace(self, **{name: getattr(self, name) or value for name, value in values.items()})

    @property
    def features(self) -> list[str]:
        """The command-line options that select this plan's features, each with its value if it takes one."""
        flags = {"--disk": self.disk, "--archive": self.archive, "--tls": self.tls, "--gateway": self.gateway}
        return [*([f"--shards {self.shards}"] if self.shards else []), *(name for name, on in flags.items() if on)]

    def faults(self) -> Iterable[Fault]:
        return (
            random_schedule(self.seed, self.kinds)
            if self.repeats is None
            else repeated_schedule(self.seed, self.kinds, self.repeats)
        )

    def injectable_faults(self) -> Iterable[Fault]:
        """Return the schedule without faults that cannot be injected here. Raise BedError if none remain."""
        left_out = self.unavailable_faults()
        if left_out.keys() >= set(self.kinds):
            raise BedError("; ".join(f"cannot inject {kind.value!r}: {why}" for kind, why in left_out.items()))
        return (fault for fault in self.faults() if fault.kind not in left_out)

    def unavailable_faults(self) -> dict[FaultKind, str]:
        """Return the fault kinds that cannot be injected on this computer, with the reason for each."""
        reasons = {FaultKind.SYNC_FAILED: sync_errors.why_not(), **dict.fromkeys(POWER_FAULTS, disks.why_not())}
        return {kind: reason for kind, reason in reasons.items() if kind in self.kinds and reason is not None}

    @property
    def settings(self) -> Settings:
        """The group's settings, with frequent snapshots and replica comparisons unless outages are being measured."""
        settings = Settings(election_timeout=self.election_timeout, rebuild_after=2.0, links=self.links)
        if self.repeats is not None:
            return settings
        return replace(settings, snapshot_entries=1_000, snapshot_trailing=200, digest_entries=500)

    @property
    def has_workers(self) -> bool:
        """Whether this run includes lock and queue workers.

        They are omitted when measuring outage times, which they would distort, and for sharded objects and state
        on disk, which they do not exercise.
        """
        return self.repeats is None and self.shards is None and not self.disk

    @property
    def adapts_load(self) -> bool:
        """Whether the clients rest when no CPU is idle. In a measurement, a rest would count as an outage."""
        return self.repeats is None and not self.saturate

    @property
    def client_plan(self) -> ClientPlan:
        """The client workload. A run that measures outage times uses two clients, so that one survives any fault.

        The two clients run on separate machines. More clients would compete with the nodes for the shared CPUs.
        """
        if self.repeats is not None:
            return ClientPlan(clients=1, pause_s=self.pause_s, machines=CLIENT_MACHINES, archive=self.archive)
        return ClientPlan(pause_s=self.pause_s, bulk=self.disk, archive=self.archive)

    def make_machines(self) -> Machines:
        """Return the machines for this plan, with the disks that its faults require."""
        if self.gateway and (reason := certificates.why_not()):
            raise BedError(reason)
        small_bytes = SMALL_DISK_BYTES_FOR_BULK_DATA if self.disk else SMALL_DISK_BYTES
        small = {self.machines: small_bytes} if FaultKind.DISK_FULL in self.kinds else {}
        others = [i for i in range(1, self.machines + 1) if i != HEAD and i not in small]
        loops = any(kind in self.kinds and kind not in self.unavailable_faults() for kind in POWER_FAULTS)
        syncs = {FORCE_BACKGROUND_ENV_VAR: "1"} if self.seed % 2 and self.repeats is None else {}
        return Machines(
            self.machines,
            ray=RayOptions(environment=RAY_ENVIRONMENT | syncs, tls=self.tls, minimal=True),
            disk_bytes=small,
            loop_disks=others if loops else (),
            delay=self.delay,
        )


@dataclass(frozen=True, slots=True)
class Outcome:
    """The results of a run. Times are in seconds since the clients started."""

    plan: ChaosPlan
    seconds: float
    commands: int  # the number of acknowledged commands
    operations: int
    lost: list[str]
    repeated: list[str]
    linearizable: str
    violation: str
    errors: dict[str, int]
    injections: list[Injection]
    longest_gap: float
    longest_gap_at: float
    gaps: dict[str, list[float]]  # see `outages_by_fault_kind`
    leaders: list[tuple[float, int, int, int, int]]  # (start time, term, node, machine, shard)
    throughput: list[tuple[float, float]]
    digests: dict[str, tuple[int, str]]  # by node; "0.1" is node 1 of shard 0
    not_whole: int  # the number of faults after which the group did not become healthy in time
    work: dict[str, int] = field(default_factory=dict)  # worker actions and their counts
    wrong_work: list[str] = field(default_factory=list)
    round_trips_ms: dict[str, float] = field(default_factory=dict)  # measured before the faults, by pair: "m1-m2"
    disk_activity: dict[str, int] = field(default_factory=dict)  # see `count_disk_activity`
    damaged_blocks: list[str] = field(default_factory=list)
    archive_errors: list[str] = field(default_factory=list)
    unfinished: dict[str, str] = field(default_factory=dict)  # why a check did not complete, by its name

    @property
    def passed(self) -> bool:
        return self.result == "passed"

    @property
    def result(self) -> str:
        """Whether the run has ``failed`` with a violation, or else is ``unfinished`` or has ``passed``."""
        if self.problems or self.linearizable == "no" or (self.digests and not self.replicas_agree):
            return "failed"
        return "passed" if self.linearizable == "yes" and self.digests and not self.unfinished else "unfinished"

    @property
    def problems(self) -> list[list[str]]:
        """The descriptions of the violations, with one list for each check that found any."""
        found = (
            self.lost,
            self.repeated,
            self.wrong_work,
            self.recovery_errors,
            self.damaged_blocks,
            self.archive_errors,
        )
        return [lines for lines in found if lines]

    @property
    def recovery_errors(self) -> list[str]:
        return [f"{each.kind.value}: {each.recovery_error}" for each in self.injections if each.recovery_error]

    @property
    def replicas_agree(self) -> bool:
        """Whether all replicas within each group have the same state."""
        by_group: dict[str, set[tuple[int, str]]] = defaultdict(set)
        for node, state in self.digests.items():
            by_group[node.rpartition(".")[0]].add(state)
        return bool(by_group) and all(len(states) == 1 for states in by_group.values())

    @property
    def by_kind(self) -> dict[str, int]:
        return dict(Counter(injection.kind.value for injection in self.injections if not injection.failed))


def run_chaos(plan: ChaosPlan, console: Console) -> Outcome:
    """Execute the plan and print its progress. Raise BedError if the machines or the group fail to start."""
    say = partial(console.print, highlight=False, soft_wrap=True)
    faults = plan.injectable_faults()
    until = time.monotonic() + plan.minutes * 60 if plan.repeats is None else FOREVER
    for kind, reason in plan.unavailable_faults().items():
        say(f"[yellow]skipping {kind.value!r}: {reason}[/]")
    with plan.make_machines() as machines:
        say(f"{plan.machines} machines are up; the Ray head node is on m1")
        round_trips = _measure_round_trips(machines)
        if plan.delay:
            say(f"network delay: {plan.delay}; measured: {describe_round_trips(round_trips)}")
        homes = sorted(machines.machines)
        group = Group(
            machines, homes, plan.settings, plan.shards, by_label=True, on_disk=plan.disk, archived=plan.archive
        )
        load = LoadController(group.journal_directory) if plan.adapts_load else None
        _start_group_and_clients(plan, group, say)
        origin = time.monotonic()
        until = max(until, origin)
        nemesis = Nemesis(group, load, until)
        with (
            _poll_journals_in_background(group, console, lambda: _status_line(group, nemesis, origin, until)),
            load.adapting() if load is not None else contextlib.nullcontext(),
            deadline(until + RECOVERY_OVERTIME_SECONDS - origin),
        ):
            time.sleep(WARM_UP_SECONDS)
            for fault in faults_until(faults, until):
                say(f"[dim]{fault}[/]")
                say(f"   {escape(str(nemesis.run_fault(fault)))}")
            end = time.monotonic()
        group.stop_stations()
        say("the clients have stopped; running the final check")
        with deadline(until + CHECK_OVERTIME_SECONDS - time.monotonic()):
            findings = FinalCheck(group, plan.has_workers, lambda line: say(f"   {escape(line)}")).run()
        outcome = _build_outcome(plan, group, nemesis.injections, findings, origin, end)
        return replace(outcome, round_trips_ms=round_trips)


def _start_group_and_clients(plan: ChaosPlan, group: Group, say: Callable[[str], None]) -> None:
    with group.one_driver():
        say("starting the group")
        group.start()
        if plan.disk:
            say("loading the bulk data")
            group.order(load_bulk_data)
        if plan.gateway:
            group.start_gateway()
        say("starting the clients")
        group.start_stations(plan.client_plan)
        if plan.has_workers:
            group.start_workers()
    group.wait_until_whole()


def faults_until(faults: Iterable[Fault], until: float, clock: Callable[[], float] = time.monotonic) -> Iterator[Fault]:
    """Yield at least one fault, and stop at the time ``until``.

    If recoveries are slow, stop up to `RECOVERY_OVERTIME_SECONDS` earlier, so that the last one leaves time for the
    final check.
    """
    slowest = 0.0
    for fault in faults:
        began = clock()
        yield fault
        if fault.kind is not FaultKind.ALL_MACHINES_REPLACED:  # it ends early by itself
            slowest = max(slowest, clock() - began)
        if clock() + min(max(0.0, slowest - RECOVERY_OVERTIME_SECONDS / 2), RECOVERY_OVERTIME_SECONDS) >= until:
            return


def _measure_round_trips(machines: Machines) -> dict[str, float]:
    pairs = combinations(machines.up, 2)
    return {f"m{a}-m{b}": round(machines.round_trip_ms(a, b, ROUND_TRIP_SAMPLES), 3) for a, b in pairs}


def describe_round_trips(round_trips_ms: Mapping[str, float]) -> str:
    """Return the range of the round-trip times over all pairs of machines."""
    extremes = min(round_trips_ms.values()), max(round_trips_ms.values())
    return " to ".join(dict.fromkeys(format_duration(each / 1000) for each in extremes))


@contextlib.contextmanager
def _poll_journals_in_background(group: Group, console: Console, line: Callable[[], str]) -> Iterator[None]:
    """Poll the clients' and nodes' records in a background thread. On a terminal, show ``line()`` as a live status."""
    status = console.status("Starting", refresh_per_second=1 / JOURNAL_POLL_SECONDS)

    def poll(stop: threading.Event) -> None:
        while not stop.wait(JOURNAL_POLL_SECONDS):
            group.poll()
            if console.is_terminal:
                status.update(line())

    with status if console.is_terminal else contextlib.nullcontext(), in_background(poll):
        yield


def _status_line(group: Group, nemesis: Nemesis, origin: float, until: float) -> str:
    now, acknowledged, fault = time.monotonic(), group.books.acknowledged, nemesis.current_injection
    total = "" if until == FOREVER else f" of {until - origin:.0f}"
    recent = (
        sum(1 for at, _ in acknowledged[-10_000:] if at > now - THROUGHPUT_WINDOW_SECONDS) / THROUGHPUT_WINDOW_SECONDS
    )
    struck = f"[red]{fault.kind.label}[/] {fault.target}" if fault is not None else "[green]no fault[/]"
    return (
        f"[bold]{now - origin:.0f}{total} s[/]   {len(acknowledged):,} commands   {recent:,.0f}/s   "
        f"{len(nemesis.injections)} faults   {struck}\n{escape(group.explain())}"
    )


# --- results ----------------------------------------------------------------------------------------------------------


def _build_outcome(
    plan: ChaosPlan, group: Group, done: Sequence[Injection], findings: Findings, origin: float, end: float
) -> Outcome:
    verdict = findings.verdict
    times = sorted(at for at, _ in group.books.acknowledged if origin <= at <= end)
    gap, gap_at = longest_gap(times, origin, end)
    relative = [
        replace(each, began=each.began - origin, healed=each.healed - origin, whole=max(0.0, each.whole - origin))
        for each in done
    ]
    return Outcome(
        plan=plan,
        seconds=end - origin,
        commands=len(times),
        operations=verdict.history.operations,
        lost=[str(operation) for operation in verdict.lost],
        repeated=verdict.repeated,
        linearizable=verdict.history.verdict.value,
        violation=verdict.history.explain(),
        errors=group.books.errors,
        injections=relative,
        longest_gap=gap,
        longest_gap_at=gap_at - origin,
        gaps=outages_by_fault_kind(times, done),
        leaders=_leader_timeline(group, origin),
        throughput=stats.rates_per_bucket([*times, end], origin, 1.0)[:-1],
        digests={
            f"{node}" if plan.shards is None else f"{number}.{node}": state
            for number, nodes in findings.digests.items()
            for node, state in nodes.items()
        },
        not_whole=sum(bool(each.missing) for each in done),
        work=count_worker_actions(group.worked) if plan.has_workers else {},
        wrong_work=findings.wrong_work,
        disk_activity=count_disk_activity(group.seen, _count_block_writes(group)) if plan.disk else {},
        damaged_blocks=findings.damaged_blocks,
        archive_errors=findings.archive_errors,
        unfinished=findings.unfinished,
    )


def _count_block_writes(group: Group) -> int:
    return sum(str(client).endswith(BULK_CLIENT_SUFFIX) for _, client in group.books.acknowledged)


def count_disk_activity(seen: Sequence[NodeObservation], blocks_written: int) -> dict[str, int]:
    """Return how much the run exercised the state on disk. A node's counters start at 0 in each process."""
    taken = installed = 0
    previous: dict[tuple[int, int], NodeObservation] = {}
    for now in sorted((each for each in seen if each.role), key=lambda each: each.at):
        before = previous.get((now.group, now.node), now)
        previous[now.group, now.node] = now
        is_new = before is now or before.pid != now.pid or now.snapshots < before.snapshots
        taken += now.snapshots - (0 if is_new else before.snapshots)
        installed += max(0, now.snapshots_installed - (0 if is_new else before.snapshots_installed))
    return {
        "blocks rewritten": blocks_written,
        "checkpoints taken": taken,
        "checkpoints transferred": installed,
        "largest state on disk (MB)": max((each.disk_state_bytes for each in seen), default=0) // 10**6,
    }


def longest_gap(times: Sequence[float], begin: float, end: float) -> tuple[float, float]:
    """Return the length and start of the longest gap in the sorted ``times`` that overlaps ``begin`` to ``end``."""
    first, last = bisect_right(times, begin), bisect_left(times, end)
    return stats.longest_gap(times, times[first - 1] if first else begin, times[last] if last < len(times) else end)


def outages_by_fault_kind(times: Sequence[float], done: Sequence[Injection]) -> dict[str, list[float]]:
    """Return each fault's longest outage, measured until the group was healthy again, by fault kind.

    `NO_FAULT_LABEL` holds the longest gaps between faults, as a baseline for the other values.
    """
    gaps: dict[str, list[float]] = defaultdict(list)
    for injection in done:
        if not injection.failed:
            until = injection.whole or injection.healed
            gaps[injection.kind.value].append(longest_gap(times, injection.began, until)[0])
    for earlier, later in pairwise(done):
        if 0.0 < earlier.whole < later.began:
            peace = times[: bisect_right(times, later.began)]  # the following gap belongs to the fault
            gaps[NO_FAULT_LABEL].append(longest_gap(peace, earlier.whole, later.began)[0])
    return dict(gaps)


def _leader_timeline(group: Group, origin: float) -> list[tuple[float, int, int, int, int]]:
    """Return (time, term, node, machine, shard) for the first observation of each term's leader."""
    first: dict[tuple[int, int], NodeObservation] = {}
    for seen in sorted(group.seen, key=lambda seen: seen.at):
        if seen.role == "leader":
            first.setdefault((seen.group, seen.term), seen)
    return [(max(0.0, seen.at - origin), seen.term, seen.node, seen.machine, seen.group) for seen in first.values()]
