"""A group of replicas, with a network in memory, a clock that the test moves, and disks that outlive processes."""

import random
from collections.abc import Callable
from functools import partial
from typing import Any

from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.sharding.shard import THIS_SHARD_ONLY, encode_broadcast
from rayraft.machine.wire.requests import NEW_SESSION, Consistency, Status, encode_queries, encode_request, pack_calls
from rayraft.raft.ready import RaftConfig
from rayraft.raft.types import AnyMessage, Configuration, InstallSnapshot, InstallSnapshotResponse, NodeId
from rayraft.replica import Replica, ReplicaConfig, Transport
from rayraft.replica.snapshots.snapshotter import InlineSnapshotter, Snapshotter
from rayraft.storage.memory import MemoryLogStore, MemorySnapshotStore
from rayraft.storage.protocol import LogStore, SnapshotStore

NODES = (1, 2, 3)
STEP = 0.01
Lose = Callable[[AnyMessage], bool]


def start_replica(
    config: ReplicaConfig,
    log: LogStore,
    snapshots: SnapshotStore,
    machine: ReplicatedMachine,
    transport: Transport,
    time: Callable[[], float] = lambda: 0.0,
    *,
    wall_clock: Callable[[], float] | None = None,
    snapshotter: Snapshotter | None = None,
    rng: random.Random | None = None,
    **more: Any,
) -> Replica:
    """Start a replica on this disk, as a new process of a node does. All clocks show ``time`` by default."""
    return Replica(
        config,
        log,
        snapshots,
        snapshotter or InlineSnapshotter(snapshots),
        machine,
        transport,
        rng=rng or random.Random(config.raft.node_id),
        now=time(),
        wall_clock=wall_clock or time,
        clock=time,
        **more,
    )


def no_pause(thread: object) -> None:
    """A `Pause` for work that must run in a child or synchronously."""
    raise AssertionError("the work runs in a thread")


class Clock:
    """Replaces the ``time`` module."""

    now = 0.0
    step = 0.0  # added at each reading

    def monotonic(self) -> float:
        self.now += self.step
        return self.now


class Outbox:
    """A transport that keeps all messages."""

    def __init__(self) -> None:
        self.messages: list[AnyMessage] = []

    def send(self, messages: list[AnyMessage]) -> None:
        self.messages += messages


class Group:
    """Nodes 1 to 3, or those in ``voters``. Messages arrive at once, except those that `cut` or `lose` drop."""

    def __init__(
        self,
        machine: type = KeyValue,
        *,
        chunk_bytes: int = 1 << 20,
        voters: tuple[NodeId, ...] = NODES,
        witnesses: tuple[NodeId, ...] = (),
        **settings: Any,
    ) -> None:
        raft_fields = {name: settings.pop(name) for name in list(settings) if name in RaftConfig.__dataclass_fields__}
        self.machine, self.chunk_bytes = machine, chunk_bytes
        self.raft_fields, self.settings = raft_fields, settings
        self.now = 0.0
        self.time_of_day: dict[NodeId, float] = dict.fromkeys(voters, 1e9)  # by each node's wall clock, at the start
        self.wire: list[AnyMessage] = []
        self.cut: set[NodeId] = set()
        self.lose: Lose = lambda message: False
        self.logs = {node: MemoryLogStore(Configuration(voters=voters, witnesses=witnesses)) for node in voters}
        self.snapshots = {node: MemorySnapshotStore() for node in voters}
        self.snapshotters: dict[NodeId, Snapshotter] = {}
        self.replicas: dict[NodeId, Replica] = {}
        for node in voters:
            self.start(node)

    def start(self, node: NodeId, **more: Any) -> None:
        """Start a process on the node's disk, in place of an earlier one."""
        self.snapshotters[node] = InlineSnapshotter(self.snapshots[node])
        self.replicas[node] = start_replica(
            ReplicaConfig(RaftConfig(node, **self.raft_fields), **self.settings),
            self.logs[node],
            self.snapshots[node],
            self.make_machine(node),
            self,
            lambda: self.now,
            wall_clock=lambda: self.time_of_day[node] + self.now,
            snapshotter=self.snapshotters[node],
            **more,
        )
        self.replicas[node].snapshots.sender._chunk_bytes = self.chunk_bytes

    def make_machine(self, node: NodeId) -> ReplicatedMachine:
        return ReplicatedMachine(ObjectMachine(self.machine))

    def kill(self, node: NodeId) -> None:
        self.logs[node].crash()
        self.snapshots[node].crash()
        del self.replicas[node]

    def __getitem__(self, node: NodeId) -> Replica:
        return self.replicas[node]

    # --- network and clock --------------------------------------------------------------------------------------------

    def send(self, messages: list[AnyMessage]) -> None:
        self.wire += messages

    def settle(self) -> None:
        """Deliver messages until none is under way."""
        while self.wire:
            message = self.wire.pop(0)
            lost = {message.src, message.dst} & self.cut or message.dst not in self.replicas or self.lose(message)
            if not lost:
                self.replicas[message.dst].receive(message)
                self.replicas[message.dst].turn(self.now)

    def step(self, seconds: float = STEP) -> None:
        self.now += seconds
        for replica in list(self.replicas.values()):
            replica.turn(self.now)
        self.settle()

    def until(self, condition: Callable[[], Any], seconds: float = 30.0) -> None:
        """Let time pass until ``condition`` holds."""
        deadline = self.now + seconds
        while not condition():
            assert self.now < deadline, "it did not come to pass"
            self.step()

    def rest(self, seconds: float = 0.5) -> None:
        """Let enough time pass for every node's turn at a digest."""
        until = self.now + seconds
        while self.now < until:
            self.step()

    # --- what a scenario asks for -------------------------------------------------------------------------------------

    def leader_among(self, nodes: set[NodeId]) -> Replica | None:
        serving = [r for node, r in self.replicas.items() if node in nodes and r.status().serves]
        return max(serving, key=lambda replica: replica.raft.term, default=None)

    def elect(self, *nodes: NodeId) -> Replica:
        """Wait until one of these nodes (by default, any) leads and serves, and return it."""
        among = set(nodes or self.logs) - self.cut
        self.until(lambda: self.leader_among(among))
        leader = self.leader_among(among)
        assert leader is not None
        return leader

    def isolate_leader(self) -> Replica:
        """Cut the leader off and return it. It does not know that yet."""
        leader = self.elect()
        self.cut = {leader.raft.id}
        return leader

    def followers(self) -> list[Replica]:
        return [replica for replica in self.replicas.values() if not replica.raft.is_leader]

    def all_equal(self) -> bool:
        applied = {replica.raft.log.applied for replica in self.replicas.values()}
        return len(applied) == 1 and len({replica.machine.digest() for replica in self.replicas.values()}) == 1


class Caller:
    """A client with one session. It numbers its requests, and keeps them so that it can repeat them."""

    def __init__(self, group: Group, replica: Replica) -> None:
        self.group = group
        self.number = 0
        self.requests: dict[int, bytes] = {}
        answers: list[bytes] = []
        replica.submit(encode_request(NEW_SESSION, 99, 0, []), answers.append)
        group.until(lambda: answers)
        assert answers[0][0] == Status.OK
        self.session = int.from_bytes(answers[0][1:], "little")

    def submit(self, replica: Replica, method: str, *args: Any) -> list[bytes]:
        """Send a new request, and return the list that will get its answers."""
        self.number += 1
        self.requests[self.number] = encode_request(self.session, self.number, 0, [encode_call(method, args, {})])
        return self.repeat(replica, self.number)

    def repeat(self, replica: Replica, number: int) -> list[bytes]:
        answers: list[bytes] = []
        replica.submit(self.requests[number], answers.append)
        return answers

    def run(self, replica: Replica, method: str, *args: Any) -> Any:
        """Send a new request, wait for the answer, and return the result."""
        answers = self.submit(replica, method, *args)
        self.group.until(lambda: answers)
        return result_of(answers)


def ask(
    replica: Replica, method: str, *args: Any, reads: Consistency = Consistency.LINEARIZABLE, max_age: float = 0.0
) -> list[bytes]:
    """Send a query about what this group has, and return the list that will get its answers."""
    answers: list[bytes] = []
    shard = replica.machine.services.shard
    call = encode_broadcast(encode_call(method, args, {}), THIS_SHARD_ONLY if shard.last_move else 0)
    replica.query(encode_queries(pack_calls([call]), reads, max_age), answers.append)
    return answers


def status_of(answers: list[bytes]) -> Status:
    """Return the status of a request, which must have been answered once."""
    assert len(answers) == 1, f"answered {len(answers)} times"
    return Status(answers[0][0])


def result_of(answers: list[bytes]) -> Any:
    assert status_of(answers) is Status.OK
    [result] = decode_results(answers[0][1:])
    return unwrap_result(result)


def is_transfer(message: AnyMessage) -> bool:
    return isinstance(message, (InstallSnapshot, InstallSnapshotResponse))


def data_of(replica: Replica) -> dict[str, Any]:
    """Return the data in the memory of one node. Changing it stands for what no command should be able to do."""
    data: dict[str, Any] = replica.machine.machine._object._data  # type: ignore[attr-defined]
    return data


def write(group: Group, caller: Caller, count: int, prefix: str = "k") -> None:
    for number in range(count):
        answers = caller.submit(group.elect(), "put", f"{prefix}{number}", number)
        group.until(partial(bool, answers))
        for _ in range(10):  # as a client does when the leader has changed
            if status_of(answers) is Status.OK:
                break
            answers = caller.repeat(group.elect(), caller.number)
            group.until(partial(bool, answers))
        assert status_of(answers) is Status.OK


def compare(group: Group) -> None:
    """Let the leader start a comparison now, and wait for its result."""
    leader = group.elect()
    index = leader.raft.propose_digest()
    group.until(lambda: any(r.checks.divergence_check.last_decided_index >= index for r in group.replicas.values()))


def healthy(group: Group) -> bool:
    return group.all_equal() and not any(replica.halted for replica in group.replicas.values())


def no_snapshots(message: AnyMessage) -> bool:
    return isinstance(message, InstallSnapshot)


def corrupt(group: Group, *nodes: NodeId, value: Any = "wrong") -> None:
    for node in nodes:
        data_of(group[node])["k0"] = value
