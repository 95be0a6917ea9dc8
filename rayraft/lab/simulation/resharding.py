"""Operators who reshard an object with the real plan, and the invariants between its shards.

- one owner: no key slot belongs to two shards at once, and at the end every key is in the shard that owns it.
- aligned shards: shards that are restored or restarted agree with the routing table about every move.
- liveness: after healing, all keys reach their target shards.
"""

from collections.abc import Callable
from functools import partial, reduce
from operator import or_
from typing import TYPE_CHECKING, Any

from rayraft.errors import RayraftError
from rayraft.lab.simulation.checks.model import ShadowMachineModel
from rayraft.lab.simulation.clients import SessionClient
from rayraft.lab.simulation.machines import INITIAL_SHARDS
from rayraft.lab.simulation.plan import Feature, random_stream
from rayraft.lab.simulation.world import World
from rayraft.machine.calls import encode_call, unwrap_result
from rayraft.machine.sharding.routes import slot_for_key
from rayraft.machine.sharding.routing_table import Table, decode_stored_table
from rayraft.machine.wire.requests import Consistency, RequestKey
from rayraft.sharding.operations import Pause, ShardCommand, StartShards
from rayraft.sharding.resharding import ReshardPlan, reshard

if TYPE_CHECKING:
    from rayraft.lab.simulation.run import Simulation

MAX_SHARDS = 3

OnDone = Callable[[Any], None]


def _model_of(world: World) -> ShadowMachineModel:
    assert isinstance(world.invariants.model, ShadowMachineModel)
    return world.invariants.model


class Resharding:
    """The operators of a sharded object. They work with the launch that serves each shard."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.target_shards = INITIAL_SHARDS
        self._operators = [Resharder(self, number) for number in range(simulation.plan.operators)]

    @property
    def table(self) -> Table:
        return decode_stored_table(_model_of(self.simulation.groups[0]).shard.table, INITIAL_SHARDS)

    @property
    def has_manifest(self) -> bool:
        return bool(_model_of(self.simulation.groups[0]).shard.manifest)

    def on_started(self, world: World) -> None:
        _model_of(world).on_move = partial(self._on_move, world)
        if not (groups := self.simulation.groups):
            return
        table = self.table
        shards = [_model_of(group).shard for group in groups[: len(table.joined)]]
        last_moves = {number: shard.last_move for number, shard in enumerate(shards)}
        if not table.is_consistent_with(last_moves, {number: shard.phase for number, shard in enumerate(shards)}):
            raise world.fail("aligned shards", f"the last moves {last_moves} do not fit the table's {table.joined}")
        self.restart()

    def restart(self) -> None:
        for operator in self._operators:
            operator.restart()

    def _on_move(self, world: World) -> None:
        world.trace.coverage.on_use(Feature.SHARDS)
        owned = [
            int.from_bytes(_model_of(group).shard.owned_slots or b"", "little") for group in self.simulation.groups
        ]
        if sum(owned) != reduce(or_, owned, 0):
            raise world.fail("one owner", "two shards own the same keys")

    def is_finished(self) -> bool:
        if not all(each.finished for each in self._operators) or not all(map(World.converged, self.simulation.groups)):
            return False
        if self.table.settled and self.table.groups == self.target_shards:
            return True
        self._operators[0].restart()  # a late command from a crashed operator has arrived
        return False

    def check_final_state(self) -> None:
        owners, groups = self.table.owner_of_slots(), self.simulation.groups
        for number, world in enumerate(groups):
            if misplaced := [key for key in world.invariants.model.data if owners[slot_for_key(key)] != number]:
                raise world.fail("one owner", f"shard {number} holds keys that other shards own: {misplaced}")
        self.simulation.trace.event_counts["key moves"] = max(_model_of(world).shard.last_move for world in groups)


class ShardSession(SessionClient[OnDone]):
    """An operator's session with one shard. With an archive, every command waits for it."""

    def __init__(self, world: World, number: int) -> None:
        super().__init__(world, number)
        self.archived_share = float(world.plan.has(Feature.ARCHIVE))
        self._waiting: list[tuple[ShardCommand, OnDone]] = []  # for the session to open

    def send(self, command: ShardCommand, on_done: OnDone) -> None:
        """Call ``on_done`` with the command's result, or with the error that it raised."""
        call = encode_call(command.method, command.args, {})
        if command.is_query:
            self._query(call, Consistency.LINEARIZABLE, on_done)
        elif self._has_session:
            self._submit([call], on_done)
        else:
            self._waiting.append((command, on_done))

    def _on_session_opened(self, session: int) -> None:
        super()._on_session_opened(session)
        while self._waiting:
            self.send(*self._waiting.pop(0))

    def _on_wrong_shard(self, key: RequestKey) -> None:
        raise self.world.fail("one owner", "a resharding command was rejected as if it had a key")

    def _on_results(self, on_done: OnDone, results: list[Any]) -> None:
        try:
            value = unwrap_result(results[0])
        except RayraftError as error:
            value = error
        on_done(value)


class Resharder:
    """A simulated operator process that reshards the object, and that crashes and restarts at random times."""

    def __init__(self, resharding: Resharding, number: int) -> None:
        self._resharding, self._simulation, self._number = resharding, resharding.simulation, number
        self._rng = random_stream(self._simulation.plan.seed, f"resharder {number}")
        self._incarnation = 0
        self.finished = False

    def restart(self) -> None:
        scheduler, rng = self._simulation.scheduler, self._rng
        self._incarnation += 1
        self.finished = False
        address = 10_000 * (self._number + 1) + self._incarnation
        self._sessions = [ShardSession(world, address) for world in self._simulation.groups]
        if not self._sessions:  # the object is being restored
            return
        if not self._simulation.is_healed:
            if rng.random() < 0.5:
                self._resharding.target_shards = rng.randint(1, MAX_SHARDS)
            scheduler.after(rng.expovariate(1 / 5.0), partial(self._crash, self._incarnation))
        first = rng.choice((8, 1_000, 4_000, 4_000))  # large batches reach the few existing keys sooner
        plan = reshard(
            INITIAL_SHARDS,
            self._resharding.target_shards,
            lambda: scheduler.now,
            first_slots=first,
            new_id=lambda: rng.randbytes(8).hex(),
        )
        self._continue(plan, self._incarnation, None)

    def _crash(self, incarnation: int) -> None:
        if incarnation == self._incarnation and not self._simulation.is_healed:
            self.restart()

    def _continue(self, plan: ReshardPlan, incarnation: int, answer: Any) -> None:
        if incarnation != self._incarnation:
            return
        scheduler = self._simulation.scheduler
        try:
            operation = plan.throw(answer) if isinstance(answer, RayraftError) else plan.send(answer)
        except StopIteration:
            self.finished = True
            self._simulation.trace.event_counts["reshardings"] += 1
            scheduler.after(self._rng.expovariate(2.0), partial(self._crash, incarnation))
            return
        except RayraftError as error:  # another operator has a different target, or the shards' classes differ
            self._simulation.trace.log("resharding fails: {}", error)
            scheduler.after(0.5, lambda: self.restart() if incarnation == self._incarnation else None)
            return
        proceed = partial(self._continue, plan, incarnation)
        if isinstance(operation, Pause):
            scheduler.after(operation.seconds, partial(proceed, None))
        elif isinstance(operation, StartShards):
            proceed(None)
        else:
            self._sessions[operation.group].world.on_operator_request(self._number)
            self._sessions[operation.group].send(operation, proceed)
