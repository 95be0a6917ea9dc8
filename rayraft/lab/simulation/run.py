"""Run one seed. `simulate` returns a report, or raises if an invariant is violated."""

import gc
import hashlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import count

from rayraft.lab.simulation.archiving.scenario import ArchivedDeployment
from rayraft.lab.simulation.backups import BackupOperator
from rayraft.lab.simulation.checks.invariants import InvariantViolated
from rayraft.lab.simulation.checks.oracle import ClientHistory
from rayraft.lab.simulation.clients import Client, add_client
from rayraft.lab.simulation.deployment import RECOVERY_POLL_SECONDS, Deployment
from rayraft.lab.simulation.features import with_features
from rayraft.lab.simulation.images import WALL_CLOCK_START, GroupImage
from rayraft.lab.simulation.network import Scheduler
from rayraft.lab.simulation.plan import Feature, Plan, random_plan
from rayraft.lab.simulation.record import EventTrace, FeaturePair
from rayraft.lab.simulation.resharding import MAX_SHARDS, Resharding
from rayraft.lab.simulation.world import World

RECOVERY_ELECTION_TIMEOUTS = 20  # election timeouts allowed for recovery after healing
RECOVERY_EXTRA_SECONDS = 15.0  # extra recovery time, because snapshot transfers are retried after several seconds
FAILURE_TRACE_LINES = 60  # trace lines shown for a failed run


@dataclass(frozen=True, slots=True)
class Report:
    """The statistics of a run in which all invariants held."""

    seed: int
    nodes: int
    simulated_seconds: float
    events: int
    terms: int
    commits: int
    acknowledged: int
    reads: int
    snapshots_installed: int
    faults: dict[str, int]
    recovery: float  # simulated seconds from healing until the replicas converged
    digest: str  # a hash of all events in the run
    pairs: frozenset[FeaturePair]  # see `PairCoverage`


class SimulationFailed(AssertionError):
    """An invariant was violated. The message includes its name and the end of the trace."""

    def __init__(self, plan: Plan, violation: InvariantViolated) -> None:
        trace = violation.trace.text(FAILURE_TRACE_LINES)
        super().__init__(f"{plan.describe()}\n{trace}\n=> seed {plan.seed} violates {violation}")
        self.seed = plan.seed
        self.violation = violation


class Simulation:
    """One run: inject faults for ``plan.seconds``, heal them, wait for the recovery, and check the outcome."""

    def __init__(self, plan: Plan) -> None:
        self.plan, self.scheduler, self.client_history = plan, Scheduler(), ClientHistory()
        self.trace = EventTrace(self.scheduler)
        self.worlds: list[World] = []  # every launch of every shard
        self.deployments: list[Deployment] = []  # by shard
        self.copy_numbers = count(1)
        self.is_healed = False
        self.resharding = Resharding(self) if plan.has(Feature.SHARDS) else None
        can_be_restored = plan.has(Feature.ARCHIVE) or plan.has(Feature.BACKUPS)
        bootstrap_time, shards = int(WALL_CLOCK_START) * can_be_restored, MAX_SHARDS if self.resharding else 1
        self.deploy([GroupImage.empty(plan, bootstrap_time, next(self.copy_numbers)) for _ in range(shards)])
        if plan.has(Feature.BACKUPS):
            BackupOperator(self)

    @property
    def world(self) -> World:
        """The latest launch."""
        return self.worlds[-1]

    @property
    def groups(self) -> list[World]:
        """The launch that serves each shard, or an empty list until every shard has had one."""
        groups = [each.serving for each in self.deployments if each.serving is not None]
        return groups if len(groups) == len(self.deployments) else []

    def deploy(self, images: Sequence[GroupImage]) -> None:
        """Stop the object, if it is running, and start a new one from the disks of each shard."""
        for deployment in self.deployments:
            deployment.stop()
        self.keyed_results: dict[str, int] = {}  # by idempotency key; a backup may lack some
        kind = ArchivedDeployment if self.plan.has(Feature.ARCHIVE) else Deployment
        self.deployments = [kind(self, replace(self.plan, shard=shard)) for shard in range(len(images))]
        for deployment, image in zip(self.deployments, images, strict=True):
            deployment.start(image)

    def run(self) -> Report:
        """Run the plan and return the report. Raise SimulationFailed if an invariant is violated."""
        with gc_disabled():
            try:
                self.scheduler.run_until(self.plan.seconds)
                recovery = self._recover()
                if archived := [each for each in self.deployments if isinstance(each, ArchivedDeployment)]:
                    for deployment in archived:
                        deployment.check_durability()
                    self._converge()
                self.client_history.check(self.groups)
            except InvariantViolated as violation:
                raise SimulationFailed(self.plan, violation) from violation
        return self._report(recovery)

    def _recover(self) -> float:
        """Heal all faults, wait for recovery, and return how many seconds it took."""
        begun, self.is_healed = self.scheduler.now, True
        for deployment in self.deployments:
            deployment.heal()
        for deployment in self.deployments:
            deployment.settle()
        self._converge()
        return self.scheduler.now - begun

    def _converge(self) -> None:
        """Wait until a new command, or the resharding, has succeeded and all groups agree. Then check their states."""
        if self.resharding is None:
            probe = add_client(self.groups[0])
            probe.stopped = True
            self._wait_for(lambda: _has_succeeded(probe) and self.groups[0].converged(), "the group has not converged")
        else:
            self.resharding.restart()
            self._wait_for(self.resharding.is_finished, "resharding or client calls have not finished")
            self.resharding.check_final_state()
        for group in self.groups:
            group.check_final_state()

    def _wait_for(self, is_done: Callable[[], bool], problem: str) -> None:
        begun = self.scheduler.now
        limit = RECOVERY_ELECTION_TIMEOUTS * self.plan.election_timeout + RECOVERY_EXTRA_SECONDS
        if self.resharding is not None:  # it may have to finish first
            limit *= 2
        if not self.run_until(is_done, limit):
            raise self.world.fail("liveness", f"{problem} {self.scheduler.now - begun:.1f} s after healing")

    def run_until(self, is_done: Callable[[], bool], timeout: float) -> bool:
        """Return False on a timeout. Each repair restarts it, because a poison command takes several crashes."""
        scheduler = self.scheduler
        deadline, repairs = scheduler.now + timeout, self._repair_progress()
        while not is_done():
            if (progress := self._repair_progress()) > repairs:
                deadline, repairs = scheduler.now + timeout, progress
            if scheduler.now >= deadline:
                return False
            scheduler.run_until(scheduler.now + RECOVERY_POLL_SECONDS)
        return True

    def _repair_progress(self) -> int:
        return sum(len(calls) for group in self.groups for calls in group.history.skipped_commands.values())

    def _report(self, recovery: float) -> Report:
        worlds, counts = self.worlds, Counter(self.trace.event_counts)
        counts["lost messages"] = sum(world.network.lost_message_count for world in worlds)
        counts["duplicated messages"] = sum(world.network.duplicated_message_count for world in worlds)
        return Report(
            seed=self.plan.seed,
            nodes=self.plan.nodes * len(self.deployments),
            simulated_seconds=self.scheduler.now,
            events=self.scheduler.events,
            terms=sum(len(world.invariants.leader_by_term) for world in worlds),
            commits=sum(group.invariants.highest_commit_index for group in self.groups),
            acknowledged=sum(client.acknowledged for world in worlds for client in world.clients),
            reads=sum(client.read for world in worlds for client in world.clients),
            snapshots_installed=sum(node.snapshots_installed for world in worlds for node in world.nodes.values()),
            faults=dict(sorted((+counts).items())),
            recovery=recovery,
            digest=hashlib.blake2b(self.trace.digest().encode(), digest_size=16).hexdigest(),
            pairs=frozenset(self.trace.coverage.pairs),
        )


def _has_succeeded(probe: Client) -> bool:
    probe.ensure_command_in_flight()
    return probe.acknowledged > 0


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Disable the garbage collector, which would take 10% of the time although a run creates few cycles."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


def simulate(seed: int, *features: Feature, nodes: int | None = None, seconds: float = 20.0) -> Report:
    """Run one seed: ``seconds`` of simulated time with faults, then without faults until all nodes converge.

    If ``nodes`` is not given, the seed selects 3 or 5. Raise SimulationFailed if an invariant is violated.
    """
    return Simulation(with_features(random_plan(seed, nodes, seconds), features)).run()
