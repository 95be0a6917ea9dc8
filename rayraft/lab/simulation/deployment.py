"""One group, or one shard, across its launches."""

from dataclasses import replace
from typing import TYPE_CHECKING

from rayraft.lab.simulation.clients import Upgrader, add_client
from rayraft.lab.simulation.images import GroupImage
from rayraft.lab.simulation.plan import Feature, Plan
from rayraft.lab.simulation.repeaters import REPEATERS, Repeater
from rayraft.lab.simulation.takers import TAKERS, Taker
from rayraft.lab.simulation.workers import Worker, WorkerInvariants
from rayraft.lab.simulation.world import World

if TYPE_CHECKING:
    from rayraft.lab.simulation.run import Simulation

RECOVERY_POLL_SECONDS = 0.25


class Deployment:
    """A group that is launched once. `ArchivedDeployment` launches it again after each disaster."""

    def __init__(self, simulation: Simulation, plan: Plan) -> None:
        self.simulation, self.plan = simulation, plan
        self.serving: World | None = None  # the last launch for which `start` has returned

    @property
    def is_serving(self) -> bool:
        return self.serving is not None

    def start(self, image: GroupImage) -> None:
        self._serve(World(self.simulation, self._plan_of_next_launch(), image))

    def stop(self) -> None:
        assert self.serving is not None
        self.serving.stop()

    def heal(self) -> None:
        assert self.serving is not None
        self.serving.heal()

    def settle(self) -> None:
        """Run the simulation until the launch that serves is the last one."""

    def _plan_of_next_launch(self) -> Plan:
        """Give each launch its own random streams."""
        return replace(self.plan, seed=self.plan.seed + (len(self.simulation.worlds) << 32))

    def _serve(self, world: World) -> None:
        """Start the clients of a new launch. After the faults have healed, they only finish what others have begun."""
        if self.serving is not None:
            self.serving.is_superseded = True
        self.serving, plan = world, self.plan
        if plan.has(Feature.COORDINATION):
            world.worker_invariants = WorkerInvariants(world)
            for _ in range(plan.clients):
                world.clients.append(Worker(world, world.worker_invariants))
        for _ in range(1 if plan.has(Feature.COORDINATION) else plan.clients):
            add_client(world)
        for operator in range(plan.operators * plan.has(Feature.UPGRADES)):
            world.clients.append(Upgrader(world, operator))
        for _ in range(TAKERS * plan.has(Feature.GUARDS)):
            world.clients.append(Taker(world))
        for _ in range(REPEATERS * plan.has(Feature.KEYS)):
            world.clients.append(Repeater(world, self.simulation.keyed_results))
        for client in world.clients:
            client.stopped = self.simulation.is_healed
        if self.simulation.resharding is not None:
            self.simulation.resharding.on_started(world)
