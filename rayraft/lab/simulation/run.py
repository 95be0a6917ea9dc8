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
from rayraft.lab.simulation.clients import Client, SessionClient
from rayraft.lab.simulation.invariants import InvariantViolated
from rayraft.lab.simulation.model import ReferenceModel, ShadowMachineModel
from rayraft.lab.simulation.network import Scheduler
from rayraft.lab.simulation.node import CheckedMachine, Node
from rayraft.lab.simulation.plan import Plan, random_plan, with_workers
from rayraft.lab.simulation.record import ClientHistory
from rayraft.lab.simulation.workers import Worker, WorkerInvariants
from rayraft.lab.simulation.world import World

RECOVERY_ELECTION_TIMEOUTS = 20  # election timeouts allowed for recovery after healing
RECOVERY_EXTRA_SECONDS = 15.0  # extra recovery time, because snapshot transfers are retried after several seconds
RECOVERY_POLL_SECONDS = 0.25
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


class SimulationFailed(AssertionError):
    """An invariant was violated. The message includes its name and the end of the trace."""

    def __init__(self, plan: Plan, violation: InvariantViolated) -> None:
        trace = violation.trace.text(FAILURE_TRACE_LINES)
        super().__init__(f"{plan.describe()}\n{trace}\n=> seed {plan.seed} violates {violation}")
        self.seed = plan.seed
        self.violation = violation


class Run(ABC):
    """Base class for a simulation: inject faults for ``plan.seconds``, undo them, then check the recovery."""

    worlds: Sequence[World]
    clients: Sequence[Any]  # each has ``stopped``, ``idle``, ``acknowledged`` and ``read``, like a `SessionClient`
    recovery_timeout_multiplier = 1.0  # the recovery time limit, as a multiple of a single group's limit
    recovery_timeout_reset_at = 0.0  # when a slow intervention last restarted the recovery time limit

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.scheduler = Scheduler()
        self.history = ClientHistory()

    @abstractmethod
    def _begin_recovery(self) -> None:
        """Start the work that must succeed now that all faults have healed."""

    @abstractmethod
    def _recovery_blocker(self) -> str:
        """Describe what still prevents a full recovery, or return an empty string."""

    @abstractmethod
    def _check_final_state(self) -> None:
        """Run the subclass's own end-of-run checks. `run` itself compares the replicas and checks linearizability."""

    def run(self) -> Report:
        """Run the plan and return the report. Raise SimulationFailed if an invariant is violated."""
        with gc_disabled():
            try:
                self.scheduler.run_until(self.plan.seconds)
                recovery = self._recover()
                for world in self.worlds:
                    world.compare_states()
                self._check_final_state()
                history = self.history.check()
                if history.verdict is not Verdict.LINEARIZABLE:
                    raise self.worlds[0].fail("linearizable history", f"{history}\n{history.explain()}")
            except InvariantViolated as violation:
                raise SimulationFailed(self.plan, violation) from violation
        return self._report(recovery)

    def converged(self) -> bool:
        """Return whether all requests have completed and every group has converged."""
        return all(client.idle for client in self.clients) and all(world.converged() for world in self.worlds)

    def _recover(self) -> float:
        """Heal all faults, wait for recovery, and return how many seconds it took."""
        scheduler, begun = self.scheduler, self.scheduler.now
        for world in self.worlds:
            world.heal()
        for client in self.clients:
            client.stopped = True
        self._begin_recovery()
        timeout = max(world.plan.election_timeout for world in self.worlds)
        while outstanding := self._recovery_blocker():
            if scheduler.now >= max(begun, self.recovery_timeout_reset_at) + self.recovery_timeout_multiplier * (
                RECOVERY_ELECTION_TIMEOUTS * timeout + RECOVERY_EXTRA_SECONDS
            ):
                raise self.worlds[0].fail("liveness", f"{outstanding} {scheduler.now - begun:.1f} s after healing")
            scheduler.run_until(scheduler.now + RECOVERY_POLL_SECONDS)
        return scheduler.now - begun

    def _report(self, recovery: float) -> Report:
        worlds, counts = self.worlds, Counter[str]()
        for world in worlds:
            counts.update(world.trace.event_counts)
            counts.update(
                {
                    "lost messages": world.network.lost_message_count,
                    "duplicated messages": world.network.duplicated_message_count,
                }
            )
        digest = hashlib.blake2b("".join(world.trace.digest() for world in worlds).encode(), digest_size=16)
        return Report(
            seed=self.plan.seed,
            nodes=sum(world.plan.nodes for world in worlds),
            simulated_seconds=self.scheduler.now,
            events=self.scheduler.events,
            terms=sum(len(world.invariants.leader_by_term) for world in worlds),
            commits=sum(world.invariants.highest_commit_index for world in worlds),
            acknowledged=sum(client.acknowledged for client in self.clients),
            reads=sum(client.read for client in self.clients),
            snapshots_installed=sum(node.snapshots_installed for world in worlds for node in world.nodes.values()),
            faults=dict(sorted(counts.items())),
            recovery=recovery,
            digest=digest.hexdigest(),
        )


class Simulation(Run):
    """A simulation of one Raft group and its clients. After the faults end, the group must accept a new command."""

    def __init__(self, plan: Plan) -> None:
        super().__init__(plan)
        model = ShadowMachineModel(plan) if plan.with_workers else ReferenceModel(rings=plan.with_timers)
        self.world = World(plan, self.scheduler, model, self.new_machine)
        self.worlds, self.invariants = [self.world], self.world.invariants
        self._worker_invariants = WorkerInvariants(self.world, model) if isinstance(model, ShadowMachineModel) else None
        self.clients = [self.new_client(number) for number in range(1, plan.clients + 1)]

    def new_client(self, number: int) -> SessionClient[Any]:
        return (
            Worker(self.world, number, self._worker_invariants)
            if self._worker_invariants
            else Client(self.world, self.history, number)
        )

    def new_machine(self, node: Node) -> CheckedMachine:
        return CheckedMachine(node)

    def _begin_recovery(self) -> None:
        self._recovery_probe_client = Client(self.world, self.history, self.plan.clients + 1)
        self._recovery_probe_client.stopped = True

    def _recovery_blocker(self) -> str:
        self._recovery_probe_client.ensure_command_in_flight()
        recovered = (
            self._recovery_probe_client.acknowledged
            and self.converged()
            and (self._worker_invariants is None or self._worker_invariants.idle)
        )
        return "" if recovered else "the group has not converged"

    def _check_final_state(self) -> None:
        if self._worker_invariants is not None:
            self._worker_invariants.check_final_state()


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


def simulate(seed: int, *, nodes: int | None = None, seconds: float = 20.0, workers: bool = False) -> Report:
    """Run one seed: ``seconds`` of simulated time with faults, then without faults until all nodes converge.

    If ``nodes`` is not given, the seed selects 3 or 5. With ``workers``, the clients use locks, queues and watches.
    Raise SimulationFailed if an invariant is violated.
    """
    plan = random_plan(seed, nodes, seconds)
    return Simulation(with_workers(plan) if workers else plan).run()
