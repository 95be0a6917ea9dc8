"""Run one seed. `simulate` returns a report, or raises if an invariant is violated."""

from __future__ import annotations

import gc
import hashlib
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from rayraft.lab.history import Verdict
from rayraft.lab.simulation.clients import Caller, Client
from rayraft.lab.simulation.invariants import InvariantViolated
from rayraft.lab.simulation.model import Model, Shadow
from rayraft.lab.simulation.network import Scheduler
from rayraft.lab.simulation.node import Node, WatchedMachine
from rayraft.lab.simulation.plan import Plan, draw_plan, with_workers
from rayraft.lab.simulation.record import Record
from rayraft.lab.simulation.workers import Referee, Worker
from rayraft.lab.simulation.world import World

CALM_TIMEOUTS = 20  # election timeouts allowed for recovery after healing
CALM_SECONDS = 15.0  # extra recovery time, because snapshot transfers are retried after several seconds
POLL_EVERY = 0.25
LAST_LINES = 60  # trace lines shown for a failed run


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


class SimulationFailed(AssertionError):
    """An invariant was violated. The message includes its name and the end of the trace."""

    def __init__(self, plan: Plan, violation: InvariantViolated) -> None:
        story = violation.story.text(LAST_LINES)
        super().__init__(f"{plan.describe()}\n{story}\n=> seed {plan.seed} violates {violation}")
        self.seed = plan.seed
        self.violation = violation


class Run(ABC):
    """A run of groups and their clients: faults for ``plan.seconds``, then healing, recovery and final checks."""

    worlds: Sequence[World]
    clients: Sequence[Any]  # each has ``stopped``, ``idle``, ``acknowledged`` and ``read``, like a `SessionClient`
    patience = 1.0  # the recovery time limit, as a multiple of a single group's limit
    went_on_at = 0.0  # when a slow intervention last restarted the recovery time limit

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.scheduler = Scheduler()
        self.record = Record()

    @abstractmethod
    def _begin_recovery(self) -> None:
        """Start the work that must succeed now that all faults have healed."""

    @abstractmethod
    def _outstanding(self) -> str:
        """Describe what still prevents a full recovery, or return an empty string."""

    @abstractmethod
    def _check_end(self) -> None:
        """Run any final checks other than those on the states and the history."""

    def run(self) -> Report:
        """Run the plan and return the report. Raise SimulationFailed if an invariant is violated."""
        with without_collector():
            try:
                self.scheduler.run_until(self.plan.seconds)
                recovery = self._recover()
                for world in self.worlds:
                    world.compare_states()
                self._check_end()
                history = self.record.check()
                if history.verdict is not Verdict.LINEARIZABLE:
                    raise self.worlds[0].fail("linearizable history", f"{history}\n{history.explain()}")
            except InvariantViolated as violation:
                raise SimulationFailed(self.plan, violation) from violation
        return self._report(recovery)

    def settled(self) -> bool:
        """Return whether all requests have completed and every group has converged."""
        return all(client.idle for client in self.clients) and all(world.settled() for world in self.worlds)

    def _recover(self) -> float:
        """Heal all faults, wait for recovery, and return how many seconds it took."""
        scheduler, begun = self.scheduler, self.scheduler.now
        for world in self.worlds:
            world.heal()
        for client in self.clients:
            client.stopped = True
        self._begin_recovery()
        timeout = max(world.plan.election_timeout for world in self.worlds)
        while outstanding := self._outstanding():
            if scheduler.now >= max(begun, self.went_on_at) + self.patience * (CALM_TIMEOUTS * timeout + CALM_SECONDS):
                raise self.worlds[0].fail("liveness", f"{outstanding} {scheduler.now - begun:.1f} s after healing")
            scheduler.run_until(scheduler.now + POLL_EVERY)
        return scheduler.now - begun

    def _report(self, recovery: float) -> Report:
        worlds, counts = self.worlds, Counter[str]()
        for world in worlds:
            counts.update(world.story.counts)
            counts.update({"lost messages": world.network.lost, "duplicated messages": world.network.repeated})
        digest = hashlib.blake2b("".join(world.story.digest() for world in worlds).encode(), digest_size=16)
        return Report(
            seed=self.plan.seed,
            nodes=sum(world.plan.nodes for world in worlds),
            simulated_seconds=self.scheduler.now,
            events=self.scheduler.events,
            terms=sum(len(world.invariants.leaders) for world in worlds),
            commits=sum(world.invariants.committed for world in worlds),
            acknowledged=sum(client.acknowledged for client in self.clients),
            reads=sum(client.read for client in self.clients),
            snapshots_installed=sum(node.installed for world in worlds for node in world.nodes.values()),
            faults=dict(sorted(counts.items())),
            recovery=recovery,
            digest=digest.hexdigest(),
        )


class Simulation(Run):
    """One group and its clients or workers, drawn from ``plan.seed``. Once healed, it must accept a new command."""

    def __init__(self, plan: Plan) -> None:
        super().__init__(plan)
        model = Shadow(plan) if plan.works else Model(rings=plan.rings)
        self.world = World(plan, self.scheduler, model, self.new_machine)
        self.worlds, self.invariants = [self.world], self.world.invariants
        self._referee = Referee(self.world, model) if isinstance(model, Shadow) else None
        self.clients = [self.new_client(number) for number in range(1, plan.clients + 1)]

    def new_client(self, number: int) -> Caller[Any]:
        return Worker(self.world, number, self._referee) if self._referee else Client(self.world, self.record, number)

    def new_machine(self, node: Node) -> WatchedMachine:
        return WatchedMachine(node)

    def _begin_recovery(self) -> None:
        self._probe = Client(self.world, self.record, self.plan.clients + 1)
        self._probe.stopped = True

    def _outstanding(self) -> str:
        self._probe.nudge()
        recovered = self._probe.acknowledged and self.settled() and (self._referee is None or self._referee.settled)
        return "" if recovered else "the group has not converged"

    def _check_end(self) -> None:
        if self._referee is not None:
            self._referee.check_end()


@contextmanager
def without_collector() -> Iterator[None]:
    """Disable the garbage collector, which would take 10% of the time although a run creates few cycles."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


def simulate(seed: int, *, nodes: int | None = None, seconds: float = 20.0, workers: bool = False) -> Report:
    """Run one seed: ``seconds`` of simulated time with faults, then without faults until all nodes converge.

    If ``nodes`` is not given, the seed selects 3 or 5. With ``workers``, the clients use locks, queues and watches.
    Raise SimulationFailed if an invariant is violated.
    """
    plan = draw_plan(seed, nodes, seconds)
    return Simulation(with_workers(plan) if workers else plan).run()
