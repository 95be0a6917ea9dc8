"""Injects the faults of a schedule into the machines, and undoes them."""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeAlias, TypeVar

from rayraft.errors import StorageError
from rayraft.lab.chaos import disks, orders
from rayraft.lab.chaos.damage import Part, flip
from rayraft.lab.chaos.group import FRESH_SECONDS, Group
from rayraft.lab.chaos.machines import HEAD, BedError, Direction, paused
from rayraft.lab.chaos.records import Seen
from rayraft.lab.chaos.schedule import Fault, FaultKind
from rayraft.ray.names import SHARD_DIRECTORY
from rayraft.storage.identity import read_identity

T = TypeVar("T")

WHOLE_SECONDS: Final = 240.0  # the limit for a group to be whole again after a fault
ORDER_SECONDS: Final = 4.0  # about as long as an operator's order takes
LEADER_SECONDS: Final = 20.0  # the limit for finding the leader to strike, also in the middle of another fault
MOST_GROUPS: Final = 4  # over which keys are spread


class RecoveryError(Exception):
    """The group did not recover from a fault the way it must. This fails the run."""


@dataclass(slots=True)
class Injection:
    """A fault that was injected, or could not be."""

    kind: FaultKind
    began: float
    target: str = ""
    healed: float = 0.0
    whole: float = 0.0  # when all nodes ran and had caught up; 0: not before the next fault
    failed: str = ""  # why it could not be injected
    missing: str = ""  # what was still wrong when the wait for a whole group ended
    recovery_error: str = ""

    def __str__(self) -> str:
        whole = f"whole {self.whole - self.healed:.1f} s later" if self.whole else f"NOT WHOLE in time: {self.missing}"
        problems = {"failed": self.failed, "WRONG RECOVERY": self.recovery_error}
        return "; ".join([self.target or "nobody", whole, *(f"{what}: {why}" for what, why in problems.items() if why)])


Call: TypeAlias = tuple[Any, ...]  # a function and its arguments
# Injects a fault, yields the name of its victim, and undoes it. An interrupted run need not undo it: its machines end.
Effect: TypeAlias = Iterator[str]


class Nemesis:
    """Strikes a group and its machines with one fault after another, and records them in `done`."""

    def __init__(self, group: Group) -> None:
        self._group, self._machines = group, group.machines
        self.done: list[Injection] = []
        self.under_way: Injection | None = None
        self._pick = 0  # of the fault under way
        self._effects: dict[FaultKind, Callable[[], Effect]] = {
            FaultKind.LEADER_KILLED: lambda: self._kill_process(self._leader()),
            FaultKind.FOLLOWER_KILLED: lambda: self._kill_process(self._follower()),
            FaultKind.LEADER_MACHINE_KILLED: lambda: self._kill_machine(self._leader_off_head().machine),
            FaultKind.MACHINE_KILLED: lambda: self._kill_machine(self._machine()),
            FaultKind.HEAD_KILLED: lambda: self._kill_machine(HEAD),
            FaultKind.LEADER_CUT: lambda: self._isolate(self._leader(), Direction.BOTH),
            FaultKind.LEADER_NOT_HEARD: lambda: self._isolate(self._leader(), Direction.FORTH),
            FaultKind.LEADER_HEARS_NOTHING: lambda: self._isolate(self._leader(), Direction.BACK),
            FaultKind.FOLLOWER_CUT: lambda: self._isolate(self._follower(), Direction.BOTH),
            FaultKind.BRIDGE: self._bridge,
            FaultKind.HEAD_CUT: self._cut_from_head,
            FaultKind.LEADER_PAUSED: self._pause_leader,
            FaultKind.DISK_FULL: self._fill_disk,
            FaultKind.BITS_FLIPPED: self._flip_bits,
            FaultKind.DIRECTORY_DELETED: self._delete_directory,
            FaultKind.SYNC_FAILED: self._fail_sync,
            FaultKind.POWER_LOST: self._lose_power,
            FaultKind.MEMBER_REPLACED: self._replace,
            FaultKind.SCALED: self._rescale,
            FaultKind.LEADER_MOVED: self._move_leader,
            FaultKind.ROLLING_RESTART: self._restart_all,
            FaultKind.CLASS_UPGRADED: self._upgrade,
            FaultKind.OPERATOR_KILLED: self._kill_operator,
            FaultKind.MACHINE_REPLACED: self._replace_machine,
            FaultKind.ALL_MACHINES_REPLACED: self._replace_all_machines,
            FaultKind.MACHINE_WITHOUT_RAYRAFT: self._add_machine_without_rayraft,
            FaultKind.HOST_KILLED: self._kill_host,
            FaultKind.KEYS_MOVED: self._move_keys,
            FaultKind.NODES_MOVED: self._move_nodes,
        }

    def strike(self, fault: Fault) -> Injection:
        """Inject the fault for its time, undo it, and wait until the group is whole again."""
        time.sleep(fault.rest)
        self._pick = fault.pick
        self._group.chosen = self._choose(self._group.numbers)
        injection = self._inject(fault.kind, fault.seconds, fault.companion)
        self._restore()
        try:
            self._group.wait_until_whole(WHOLE_SECONDS)
            injection.whole = time.monotonic()
        except BedError as error:
            injection.missing = str(error)
        self.under_way = None
        return injection

    def _inject(self, kind: FaultKind, seconds: float, companion: FaultKind | None = None) -> Injection:
        injection = self.under_way = Injection(kind, time.monotonic())
        self.done.append(injection)
        try:
            with contextlib.contextmanager(self._effects[kind])() as injection.target:
                time.sleep(seconds / 2)
                if companion is not None:
                    self._inject(companion, 1.0)
                time.sleep(seconds / 2)
        except RecoveryError as error:
            injection.recovery_error = str(error)
        except Exception as error:  # an operator's order may fail in a fault: go on
            injection.failed = f"{type(error).__name__}: {error}"
        injection.healed = time.monotonic()
        return injection

    def _restore(self) -> None:
        """Undo what the fault has left: cuts, machines that are down, disks of removed nodes."""
        self._machines.heal()
        for i, machine in self._machines.machines.items():
            if not machine.up:
                self._machines.start_machine(i)
            for disk in (*machine.disk.glob("node-*"), *machine.disk.glob(f"{SHARD_DIRECTORY}*/node-*")):
                if _is_of_removed_node(disk):  # as an operator does: a small disk has no room for many
                    shutil.rmtree(disk, ignore_errors=True)

    # --- whom a fault strikes -----------------------------------------------------------------------------------------

    def _choose(self, among: Sequence[T], otherwise: str = "no node answers") -> T:
        if not among:
            raise BedError(otherwise)
        return among[self._pick % len(among)]

    def _leader(self) -> Seen:
        return self._group.wait_for_leader(timeout_s=LEADER_SECONDS)

    def _leader_off_head(self) -> Seen:
        """Return the leader, after moving leadership away from the machine that also runs Ray's head."""
        leader = self._leader()
        if leader.machine != HEAD:
            return leader
        return self._group.transfer_to(next(machine for machine in self._group.now() if machine != HEAD))

    def _followers(self) -> list[Seen]:
        leader = self._leader()
        return [seen for seen in self._group.now().values() if seen.node != leader.node]

    def _follower(self) -> Seen:
        return self._choose(self._followers())

    def _machine(self) -> int:
        return self._choose([machine for machine in self._machines.up if machine != HEAD])

    def _leader_or_follower(self) -> Seen:
        return self._follower() if self._pick % 2 else self._leader()

    def _host_name(self, seen: Seen) -> str:
        return self._machines.machines[seen.machine].name

    # --- what a fault does --------------------------------------------------------------------------------------------

    def _kill_process(self, seen: Seen) -> Effect:
        os.kill(self._group.process(seen.machine).id, signal.SIGKILL)
        yield _name(seen)

    def _pause_leader(self) -> Effect:
        seen = self._leader()
        with paused(self._group.process(seen.machine)):
            yield _name(seen)

    def _kill_machine(self, machine: int) -> Effect:
        self._machines.kill_machine(machine)
        yield f"m{machine}"
        self._machines.start_machine(machine)

    def _replace_machine(self) -> Effect:
        self._preempt_balancer()
        machine = self._machine()
        with self._expect_same_nodes(machine):
            self._machines.kill_machine(machine)
            yield f"m{machine}"
            self._machines.replace_machine(machine)

    def _replace_all_machines(self) -> Effect:
        """Replace one machine after the other, the head included, as a Kubernetes node upgrade does."""
        self._preempt_balancer()
        order = random.Random(self._pick).sample(self._machines.up, len(self._machines.up))
        yield _names(order)
        for machine in order:
            with self._expect_same_nodes(machine):
                self._machines.stop_machine(machine)
                self._machines.replace_machine(machine)

    def _preempt_balancer(self) -> None:
        """Spread the shards' nodes evenly. New machines make the balancer do that, which would look like a rebuild."""
        if self._group.shards is not None:
            self._group.order(orders.rebalance)

    @contextlib.contextmanager
    def _expect_same_nodes(self, machine: int) -> Iterator[None]:
        """Raise RecoveryError unless the machine's nodes are back after the block, and no group has a new member."""
        group = self._group
        group.wait_until_whole(WHOLE_SECONDS)
        nodes, voters = group.nodes_on(machine), group.voters()
        yield
        time.sleep(FRESH_SECONDS)  # until the old machine's last reports have expired
        with _recovery():
            group.wait_until(
                lambda: group.nodes_on(machine).items() >= nodes.items() or group.voters() != voters,
                f"the nodes of m{machine} did not resume on {self._machines.machines[machine].name}",
                WHOLE_SECONDS,
            )
            if (now := group.voters()) != voters:
                raise RecoveryError(f"a node was rebuilt although its disk is intact: voters {voters} became {now}")

    def _add_machine_without_rayraft(self) -> Effect:
        """While it is in the cluster, the supervisor must restart elsewhere and rebuild a node that loses its disk."""
        with self._machines.machine_without_rayraft():
            seen = self._follower()
            for i in self._machines.up:
                for supervisor in self._machines.processes(i, "ray::Supervisor"):
                    os.kill(supervisor.id, signal.SIGKILL)
            shutil.rmtree(self._group.disk_of(seen), ignore_errors=True)
            yield f"supervisor killed, directory of {_name(seen)} deleted"
            with _recovery():
                self._group.wait_until_replaced(seen.node, WHOLE_SECONDS)

    def _isolate(self, seen: Seen, direction: Direction) -> Effect:
        self._machines.isolate(seen.machine, direction)
        yield _name(seen)
        self._machines.heal()

    def _bridge(self) -> Effect:
        """Cut two halves off from each other; one machine in the middle still reaches both."""
        machines = list(self._machines.machines)
        turn = self._pick % len(machines)
        middle, *others = machines[turn:] + machines[:turn]
        left, right = others[: len(others) // 2], others[len(others) // 2 :]
        self._machines.bridge(left, right)
        yield f"{_names(left)} | m{middle} | {_names(right)}"
        self._machines.heal()

    def _cut_from_head(self) -> Effect:
        machine = self._machine()
        self._machines.cut(HEAD, machine)
        yield f"m{machine}"
        self._machines.heal()

    def _fill_disk(self) -> Effect:
        machine = self._choose(sorted(self._machines.small_disks))
        self._machines.fill(machine)
        yield f"m{machine}"
        self._machines.make_room(machine)

    def _flip_bits(self) -> Effect:
        """Damage the log, the hard state or a snapshot, and kill the process, so that the next one reads it."""
        seen, part = self._follower(), self._choose(list(Part))
        flip(self._group.disk_of(seen), part)
        os.kill(self._group.process(seen.machine).id, signal.SIGKILL)
        yield f"{part.value} of {_name(seen)}"
        self._group.wait_until_replaced(seen.node)

    def _delete_directory(self) -> Effect:
        seen = self._leader_or_follower()
        shutil.rmtree(self._group.disk_of(seen), ignore_errors=True)
        yield _name(seen)
        self._group.wait_until_replaced(seen.node)

    def _fail_sync(self) -> Effect:
        seen = self._leader_or_follower()
        self._machines.fail_sync(seen.machine, self._group.process(seen.machine))
        yield _name(seen)

    def _lose_power(self) -> Effect:
        machine = self._choose(sorted(self._machines.loop_disks), f"no disk here can lose power: {disks.why_not()}")
        self._machines.lose_power(machine)
        yield f"m{machine}"
        self._machines.start_machine(machine)

    def _replace(self) -> Effect:
        old = self._follower()
        new = self._group.order(orders.replace_member, self._group.name, old.node, self._host_name(old))
        yield f"node {old.node} by node {new} on m{old.machine}"

    def _rescale(self) -> Effect:
        """Remove two nodes, then add two on the same machines: a group of 5 shrinks to 3 and grows back to 5."""
        followers = self._followers()
        turn = self._pick % len(followers)
        leaving = [followers[turn], followers[turn - 1]]
        self._group.order(orders.rescale, self._group.name, [(seen.node, self._host_name(seen)) for seen in leaving])
        yield " and ".join(map(_name, leaving))

    def _move_leader(self) -> Effect:
        to = self._follower()
        self._group.transfer_to(to.machine)
        yield f"to {_name(to)}"

    def _restart_all(self) -> Effect:
        """Restart all nodes as an operator does: one after the other, and the leader after a transfer."""
        self._group.order(orders.restart_nodes)
        yield "all nodes"

    def _upgrade(self) -> Effect:
        yield self._group.order(orders.upgrade_class)

    def _kill_operator(self) -> Effect:
        """Kill an operator in the middle of an order, and have the next operator repair what was left half done."""
        everybody, old, shards = self._group.nodes, self._follower(), self._other_number()
        replaced = self._group.name, old.node, self._host_name(old)
        calls: dict[str, tuple[Call, Call]] = {
            "scaling down": ((orders.scale_to, everybody - 2), (orders.scale_to, everybody)),
            "scaling up": ((orders.scale_to, everybody), (orders.scale_to, everybody)),
            "replacing": ((orders.replace_member, *replaced), (orders.replaced_or_done, *replaced)),
        }
        if self._group.shards is not None:
            calls["moving keys"] = (orders.reshard, shards), (orders.reshard, shards)
        what, (order, remedy) = self._choose(list(calls.items()))
        if what == "moving keys":
            self._group.shards = shards
        if what == "scaling up":
            self._group.order(orders.scale_to, everybody - 2)
        operator = self._machines.begin_call(HEAD, *order)
        after = self._pick % 1000 / 1000 * ORDER_SECONDS
        time.sleep(after)
        operator.kill()
        yield f"{what}, after {after:.1f} s"
        self._group.order(*remedy)
        self._group.order(orders.wait_until_tidy)

    def _kill_host(self) -> Effect:
        """Kill an actor that has several nodes of a machine."""
        hosts = [(i, host) for i in self._machines.up for host in self._machines.processes(i, "ray::Host")]
        machine, host = self._choose(hosts, "all nodes have actors of their own by now")
        os.kill(host.id, signal.SIGKILL)
        yield f"m{machine}"

    def _other_number(self) -> int:
        """Return another number of groups than the object has."""
        others = [number for number in range(1, MOST_GROUPS + 1) if number != self._group.shards]
        return others[self._pick // MOST_GROUPS % len(others)]

    def _move_keys(self) -> Effect:
        before, shards = self._group.shards, self._other_number()
        operator = self._machines.begin_call(HEAD, orders.reshard, shards)
        yield f"from {before} to {shards} groups"
        self._group.shards = shards
        try:
            operator.wait(orders.RESHARD_SECONDS + 60)
        finally:
            operator.kill()
        self._group.order(orders.reshard, shards)  # if the operator has failed

    def _move_nodes(self) -> Effect:
        """Spread the nodes evenly: the faults before have driven them together."""
        yield f"{self._group.order(orders.rebalance)} nodes"


@contextlib.contextmanager
def _recovery() -> Iterator[None]:
    """Turn a wait that times out into a RecoveryError."""
    try:
        yield
    except BedError as error:
        raise RecoveryError(str(error)) from error


def _is_of_removed_node(disk: Path) -> bool:
    try:
        identity = read_identity(disk)
    except StorageError:
        return False
    return identity is not None and identity.removed


def _name(seen: Seen) -> str:
    return f"node {seen.node} on m{seen.machine}"


def _names(machines: list[int]) -> str:
    return ", ".join(f"m{machine}" for machine in machines)
