"""A shard without Raft: real state machines that apply one log, and that restart from a snapshot and replay it."""

import io
import random
from typing import Any, NamedTuple

from rayraft.errors import BadCall
from rayraft.machine.calls import BROADCAST_CALL, REJECTED_CALL, decode_results, encode_call, unwrap_result
from rayraft.machine.code.classes import with_new_attribute_values
from rayraft.machine.code.migration import new_attributes
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.sharding.isolation.refusals import StrayCommand
from rayraft.machine.sharding.rollout import rollout_of, with_rollout
from rayraft.machine.sharding.shard import THIS_SHARD_ONLY, Shard
from rayraft.machine.wire.requests import pack_calls
from rayraft.ray.startup.initial_class import make_initial_machine
from tests.machine.disk.support import FlakyEngine
from tests.machine.support import saved
from tests.model.processes import Process
from tests.model.programs import Client

MAX_CALL_BYTES = 2_000  # for the commands of a move; stands for the limit of 16 MiB


class Snapshot(NamedTuple):
    memory: bytes
    rows: dict[bytes, bytes]  # the engine's


class Replica:
    def __init__(self, initial_class: bytes, snapshot: Snapshot | None, seed: int) -> None:
        self._process = Process()
        self._process.activate()
        self._machine = make_initial_machine(initial_class)
        self._machine.rows.engine = self._engine = FlakyEngine(seed, snapshot.rows if snapshot else {})
        if snapshot is not None:
            self._machine.restore(io.BytesIO(snapshot.memory))

    @property
    def machine(self) -> Any:
        self._process.activate()
        return self._machine

    @property
    def shard(self) -> Shard:
        return self._machine.services.shard

    def snapshot(self) -> Snapshot:
        self.machine.rows.drop_unused_tables()
        return Snapshot(saved(self.machine), dict(self._engine.rows))


class Group:
    """The first replica is the leader. A second one appears at the first restart.

    1. The replicas have equal digests, wherever each of them began to replay the log.
    """

    def __init__(self, rng: random.Random, initial_class: bytes, start: Snapshot | None = None) -> None:
        self._rng, self._initial_class, self._snapshot = rng, initial_class, start
        self._log: list[bytes] = []  # the packets after the snapshot
        self._replicas = [self._start_replica()]

    @property
    def leader(self) -> Replica:
        return self._replicas[0]

    def _start_replica(self) -> Replica:
        replica = Replica(self._initial_class, self._snapshot, self._rng.getrandbits(32))
        for packet in self._log:
            replica.machine.apply(packet)
        return replica

    def submit(self, call: bytes) -> Any:
        """Apply an encoded command on every replica, and return or raise the leader's result."""
        packet = self.leader.machine.reject_unloadable_calls(pack_calls([call]))
        try:
            results = self.leader.machine.apply(packet)
        except StrayCommand:  # as on a node, the log reverts it
            [refusal] = self.leader.machine.services.refusals.known.values()
            self._replicas[0] = self._start_replica()
            return self.submit(encode_call(REJECTED_CALL, (refusal.message,), {}))
        self._log.append(packet)
        for follower in self._replicas[1:]:
            follower.machine.apply(packet)
        return unwrap_result(decode_results(results)[0])

    def command(self, method: str, *args: Any) -> Any:
        call = encode_call(method, args, {})
        if len(call) > MAX_CALL_BYTES:
            raise BadCall(f"a call of {method} has {len(call)} bytes")
        return self.submit(call)

    def query(self, method: str, *args: Any, on_any_replica: bool = False) -> Any:
        replica = self._rng.choice(self._replicas) if on_any_replica else self.leader
        return unwrap_result(decode_results(replica.machine.query(pack_calls([encode_call(method, args, {})])))[0])

    def broadcast_query(self, method: str) -> Any:
        """Return this shard's part of a query to all shards."""
        return self.query(BROADCAST_CALL, THIS_SHARD_ONLY, encode_call(method, (), {}))

    def dry_run_upgrade(self, client: Client) -> tuple[int, bytes]:
        """Pack and check a class as `Cluster.upgrade` does. Return the command's arguments, or raise UpgradeFailed."""
        packed = client.pack_class(self.leader.machine.upgrades.stored_classes())
        for replica in self._replicas:
            machine = replica.machine
            machine.upgrades.dry_run(machine.upgrades.pickled_state(), packed)
        return self.leader.machine.version, packed

    def try_upgrade(self, packed: bytes) -> bytes:
        """Execute `TryUpgrade`."""
        machine, rollout = self.leader.machine, rollout_of(packed)
        loaded = machine.instance.load_packed_class(with_new_attribute_values(packed, b""))
        state = machine.upgrades.pickled_state()
        values = new_attributes(machine.live_object(), loaded, self._initial_class).values
        machine.upgrades.dry_run(state, packed := with_rollout(with_new_attribute_values(packed, values), rollout))
        return packed

    def upgrade(self, replaces: int, packed: bytes) -> int:
        return self.submit(encode_call(UPGRADE_COMMAND, (replaces, packed, True), {}))

    def resume(self) -> None:
        """Come back after a shutdown, or after a crash that left a log to replay."""
        if self._rng.random() < 0.6:
            self.take_snapshot()
        self.restart()
        del self._replicas[1:]

    def take_snapshot(self) -> None:
        self._snapshot, self._log = self._rng.choice(self._replicas).snapshot(), []

    def restart(self) -> None:
        """Replace a replica. The leader may change."""
        self._replicas = [self._rng.choice(self._replicas), self._start_replica()]
        self._rng.shuffle(self._replicas)
        self.check()

    def check(self) -> None:
        for replica in self._replicas:
            replica.machine.mover.check()
            replica.machine.rows.check()
        if len(self._replicas) > 1:
            assert len({replica.machine.digest() for replica in self._replicas}) == 1, "1: the replicas have diverged"
