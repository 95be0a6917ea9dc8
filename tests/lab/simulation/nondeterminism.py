"""Simulate a group whose commands are not deterministic.

The main simulator compares every replica with one reference model, which such commands do not have. This one runs the
same `Replica` and network, with crashes, blackouts, partitions and leadership transfers, and checks instead:

- acknowledged results: a result that a command or a query has revealed survives every failover and replay.
- false refusal: nodes refuse a replay only if a result could be acknowledged without a snapshot, which takes replicas
  that agree by chance, or a witness. A lone replica never does, although it reads a file and iterates over a set.
- liveness: unless it has refused, a healed group answers again, also after a restart of all nodes.
"""

import random
import tempfile
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

from rayraft.lab.simulation.network import Network, Scheduler, links_between
from rayraft.lab.simulation.plan import random_plan, random_stream
from rayraft.machine.api.decorators import command, query
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.checks.packages import InstalledPackages
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import (
    LATEST_RULES,
    Consistency,
    Status,
    encode_open_session,
    encode_queries,
    encode_request,
    pack_calls,
)
from rayraft.raft.types import AnyMessage, Configuration, NodeId
from rayraft.replica import Replica
from rayraft.replica.snapshots.snapshotter import InlineSnapshotter
from rayraft.storage.crash_marker import CrashMarker, CrashRecord
from rayraft.storage.memory import MemoryLogStore, MemorySnapshotStore

CLIENTS = 3
RETRY_SECONDS = 1.0
RECOVERY_ELECTION_TIMEOUTS = 60
MANY_OUTCOMES = 1 << 60  # of a draw, so that replicas never agree by chance
PEEKED_LINES = 3
ADDED_ITEMS, KEPT_ITEMS = 200, 20  # of a set. A table that was once full orders them unlike a loaded one
USER_MODULE = "simulated_user"  # code in this package would count as built in, and not be observed
_read_as_user = eval("lambda path: path.read_text()", {"__name__": USER_MODULE})


class ResultViolation(AssertionError):
    """An invariant was violated. ``name`` is one of the names in the module docstring."""

    def __init__(self, name: str, seed: int, message: str) -> None:
        super().__init__(f"seed {seed} violates {name}: {message}")
        self.name = name


class Journal:
    """Each command appends a line, and returns it with its position."""

    __module__ = USER_MODULE
    draw_outside: ClassVar[
        Callable[[], int]
    ]  # stands for a source that cannot be observed; set for the running process
    file: ClassVar[Path]

    def __init__(self) -> None:
        self.lines: list[tuple[str, int]] = []
        self.items: Any = ()

    @command
    def note(self, name: str) -> list[tuple[int, str, int]]:
        self.lines.append((name, 0))
        return self.last(1)

    @command
    def draw(self, name: str) -> list[tuple[int, str, int]]:
        self.lines.append((name, Journal.draw_outside()))
        return self.last(1)

    @command
    def read(self, name: str) -> list[tuple[int, str, int]]:
        self.lines.append((name, int(_read_as_user(Journal.file))))
        return self.last(1)

    @command
    def pick(self, name: str) -> list[tuple[int, str, int]]:
        """Take an item from a set. Integers have the same order in every process, so a seed repeats its run."""
        if not self.items:
            added = random.Random(name).sample(range(MANY_OUTCOMES), ADDED_ITEMS)
            self.items = set(added)
            for item in added[KEPT_ITEMS:]:
                self.items.remove(item)
        item = self.items.pop() if len(self.lines) % 2 else next(iter(self.items))
        self.items.discard(item)
        self.lines.append((name, item))
        return self.last(1)

    @query
    def last(self, count: int) -> list[tuple[int, str, int]]:
        start = max(0, len(self.lines) - count)
        return [(position, *line) for position, line in enumerate(self.lines[start:], start)]


class _Node:
    """A disk, and the process that runs on it, if any."""

    def __init__(self, simulation: ResultSimulation, node: NodeId, configuration: Configuration) -> None:
        self._simulation = simulation
        self.id = node
        self.log = MemoryLogStore(configuration)
        self.snapshots = MemorySnapshotStore()
        self.crash_record = CrashRecord()
        self.replica: Replica | None = None
        self._wake_at = 0.0

    def start(self) -> None:
        if self.replica is not None:
            return
        simulation = self._simulation
        scheduler = simulation.scheduler
        machine = ReplicatedMachine(ObjectMachine(Journal))
        machine.record_outcomes(lambda: InstalledPackages({}))
        config = simulation.plan.replica_config(self.id)
        replica = Replica(
            replace(config, digest_entries=config.digest_entries or 1000),
            self.log,
            self.snapshots,
            InlineSnapshotter(self.snapshots),
            machine,
            self,
            rng=random.Random(simulation.rng.getrandbits(64)),
            now=scheduler.now,
            wall_clock=lambda: scheduler.now + 1e9,
            clock=lambda: scheduler.now,
            deaths=CrashMarker(self.crash_record),
        )
        replica.timing.log_time.start()
        replica.set_group_commit(simulation.plan.seed % 2 == 0)
        replica.enable_agreement(salt=simulation.rng.getrandbits(64))
        self.replica = replica
        self.run(lambda _: None)

    def crash(self, *, loses_power: bool) -> None:
        self.replica = None
        self.log.crash()
        self.snapshots.crash()
        if loses_power:  # the marker is not synced
            self.crash_record = CrashRecord()

    def run(self, work: Callable[[Replica], object]) -> None:
        """Pass some input to the process, if it is up, and run one turn."""
        replica = self.replica
        if replica is None:
            return
        scheduler = self._simulation.scheduler
        work(replica)
        replica.turn(scheduler.now)
        replica.check()
        due = max(replica.next_deadline, scheduler.now + 1e-4)
        if due < self._wake_at or self._wake_at <= scheduler.now:
            self._wake_at = due
            scheduler.at(due, partial(self._wake, due))

    def _wake(self, due: float) -> None:
        if due == self._wake_at:
            self.run(lambda _: None)

    def send(self, messages: list[AnyMessage]) -> None:
        simulation = self._simulation
        for message in messages:
            receiver = simulation.nodes[message.dst]
            simulation.network.send((self.id, message.dst), simulation.scheduler.now, receiver.receive, message)

    def receive(self, message: AnyMessage) -> None:
        self.run(lambda replica: replica.receive(message))


class _Client:
    """Sends one command at a time, and repeats it until it has the reply. It also sends queries to any node."""

    def __init__(self, simulation: ResultSimulation, number: int) -> None:
        self._simulation = simulation
        self._name = f"client {number}"
        self._session = 0
        self._number = 0
        self._request = encode_open_session(simulation.rng.getrandbits(63), ttl_ms=0)
        self._attempt = 0
        self._send(self._attempt)

    def _send(self, attempt: int) -> None:
        if attempt != self._attempt:
            return
        simulation = self._simulation
        self._attempt += 1
        request = self._request
        node = simulation.rng.choice(simulation.leaders() or [*simulation.nodes.values()])
        simulation.scheduler.after(RETRY_SECONDS, partial(self._send, self._attempt))
        node.run(lambda replica: replica.submit(request, partial(self._on_reply, request)))
        if simulation.rng.random() < 0.5:
            simulation.ask(simulation.rng.choice([*simulation.nodes.values()]), PEEKED_LINES)

    def _on_reply(self, request: bytes, data: bytes) -> None:
        simulation = self._simulation
        if data[0] != Status.OK or simulation.rng.random() < 0.05:  # the reply is lost, so a session gives it again
            return
        if request is not self._request:
            return
        if self._session:
            simulation.on_result(data)
            simulation.counts["acknowledged"] += 1
        else:
            self._session = int.from_bytes(data[1:], "little")
        self._number += 1
        call = encode_call(simulation.choose_command(), (f"{self._name}, call {self._number}",), {})
        self._request = encode_request(self._session, self._number, self._number - 1, [call])
        self._attempt += 1
        simulation.scheduler.after(simulation.rng.expovariate(10), partial(self._send, self._attempt))


class ResultSimulation:
    """One run. The seed chooses the size of the group, the network, the faults, and how often draws coincide."""

    def __init__(self, seed: int, seconds: float) -> None:
        self.plan = random_plan(seed, None, seconds)
        self.rng = rng = random_stream(seed, "results")
        self.scheduler = Scheduler()
        self.network = Network(self.scheduler, random_stream(seed, "network"), self.plan)
        self.counts = Counter[str]()
        self._heard: dict[int, tuple[str, int]] = {}  # the lines that callers know, by position
        self._is_healed = False
        self._draw_share = rng.choice((0.02, 0.2, 0.9))
        outcomes = rng.choice((2, MANY_OUTCOMES, MANY_OUTCOMES))
        Journal.draw_outside = partial(rng.randrange, outcomes)

        size, witnesses = rng.choice(((3, ()), (3, ()), (3, ()), (5, ()), (3, (3,)), (1, ()), (1, ()), (2, (2,))))
        self.is_lone = size - len(witnesses) == 1
        self._may_refuse = not self.is_lone and (outcomes != MANY_OUTCOMES or bool(witnesses))
        learners = (size + 1,) if rng.random() < 0.2 else ()
        configuration = Configuration(voters=tuple(range(1, size + 1)), witnesses=witnesses, learners=learners)
        self.nodes = {node: _Node(self, node, configuration) for node in configuration.members()}

    def leaders(self) -> list[_Node]:
        return [node for node in self.nodes.values() if node.replica is not None and node.replica.raft.is_leader]

    def choose_command(self) -> str:
        """A lone replica has no peer that could reveal a draw."""
        if self.rng.random() >= self._draw_share:
            return "pick" if self.is_lone else "note"
        return "read" if self.is_lone else "draw"

    # --- what callers hear --------------------------------------------------------------------------------------------

    def ask(self, node: _Node, count: int) -> None:
        consistency = self.rng.choice((Consistency.LINEARIZABLE, Consistency.FOLLOWER))
        queries = encode_queries(pack_calls([encode_call("last", (count,), {})]), consistency)
        node.run(lambda replica: replica.query(queries, self._on_query_reply))

    def _on_query_reply(self, data: bytes) -> None:
        if data[0] == Status.OK:
            self.counts["reads"] += 1
            self.on_result(data)

    def on_result(self, data: bytes) -> list[Any]:
        [result] = decode_results(data[1:])
        lines: list[Any] = unwrap_result(result)
        for position, name, value in lines:
            known = self._heard.setdefault(position, (name, value))
            if known != (name, value):
                raise self._fail("acknowledged results", f"line {position} was {known}, and is now {(name, value)}")
        return lines

    def _fail(self, name: str, message: str) -> ResultViolation:
        return ResultViolation(name, self.plan.seed, f"{message} ({self.scheduler.now:.3f} s)")

    # --- faults -------------------------------------------------------------------------------------------------------

    def _change_file(self) -> None:
        Journal.file.write_text(str(self.rng.randrange(MANY_OUTCOMES)))

    def _inject_fault(self) -> None:
        if self._is_healed:
            return
        rng = self.rng
        self._change_file()
        timeout = self.plan.election_timeout
        victim = rng.choice(self.leaders() * 3 + [*self.nodes.values()])
        seconds = rng.uniform(0.1, 4) * timeout
        fault = rng.choice(("crash", "crash", "blackout", "partition", "transfer"))
        self.counts[fault] += 1
        if fault == "partition":
            others = [node for node in self.nodes if node != victim.id]
            self.scheduler.after(seconds, self.network.cut(links_between([victim.id], others)))
        elif fault == "transfer":
            victim.run(lambda replica: replica.raft.transfer_to_best_follower())
        else:
            # A power loss can erase the only record of the last results, if they were agreed without a snapshot.
            loses_power = not self._may_refuse and rng.random() < 0.5
            for node in self.nodes.values() if fault == "blackout" else [victim]:
                node.crash(loses_power=loses_power)
                self.scheduler.after(seconds * rng.uniform(0.5, 1.5), node.start)
        self.scheduler.after(rng.uniform(0.5, 5) * timeout, self._inject_fault)

    # --- the run ------------------------------------------------------------------------------------------------------

    def run(self) -> Counter[str]:
        self._change_file()
        for node in self.nodes.values():
            node.start()
        self._wait_until(self._has_latest_rules, "the nodes do not learn each other's rules")
        for number in range(CLIENTS):
            _Client(self, number)
        self.scheduler.after(self.plan.election_timeout, self._inject_fault)
        self.scheduler.run_until(self.scheduler.now + self.plan.seconds)

        self._is_healed = True
        self.network.heal()
        for node in self.nodes.values():
            node.start()
        self._check_final_state()
        self._change_file()
        for node in self.nodes.values():
            node.crash(loses_power=False)
            node.start()
        self._check_final_state()
        return self.counts

    def _has_latest_rules(self) -> bool:
        replicas = [node.replica for node in self.leaders() if node.replica is not None]
        if not replicas or not replicas[0].writes.proposer.may_propose:
            return False
        if replicas[0].machine.sessions.rules == LATEST_RULES:
            return True
        replicas[0].raft.propose(replicas[0].writes.proposer.batch_requests([]))
        return False

    def _check_final_state(self) -> None:
        """Read the whole journal, unless the group refuses its replay."""
        known_count = max(self._heard, default=-1) + 1
        replies: list[bytes] = []
        queries = encode_queries(pack_calls([encode_call("last", (1 << 30,), {})]))

        def has_answered() -> bool:
            for node in self.leaders():
                node.run(lambda replica: replica.query(queries, replies.append))
            return any(data[0] == Status.OK for data in replies) or self._has_refused()

        self._wait_until(has_answered, "the group does not answer after healing")
        answers = [data for data in replies if data[0] == Status.OK]
        if answers and len(self.on_result(answers[0])) < known_count:
            raise self._fail("acknowledged results", f"callers know {known_count} lines, but some are gone")
        if not answers and not self._may_refuse:
            raise self._fail("false refusal", "all nodes refuse their replay")
        self.counts["final reads" if answers else "refusals"] += 1

    def _has_refused(self) -> bool:
        voters = [
            node.replica
            for node in self.nodes.values()
            if node.replica is not None and node.id in node.replica.raft.configuration.voters
        ]
        return all(replica.status().replay_refusal or replica.raft.is_witness for replica in voters)

    def _wait_until(self, is_done: Callable[[], bool], problem: str) -> None:
        timeout = self.plan.election_timeout
        deadline = self.scheduler.now + RECOVERY_ELECTION_TIMEOUTS * timeout + RETRY_SECONDS
        while not is_done():
            if self.scheduler.now > deadline:
                raise self._fail("liveness", problem)
            self.scheduler.run_until(self.scheduler.now + timeout / 2)


def simulate_nondeterminism(seed: int, seconds: float = 8.0) -> Counter[str]:
    """Run one seed, and return how often each thing happened. Raise ResultViolation if an invariant is violated."""
    with tempfile.TemporaryDirectory(prefix="rayraft-simulation-") as directory:
        Journal.file = Path(directory, "outside")
        return ResultSimulation(seed, seconds).run()
