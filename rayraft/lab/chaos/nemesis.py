"""Inject scheduled faults into the machines, and undo them."""

import contextlib
import os
import random
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from rayraft.errors import LostDisk, StorageError, WrongDirectory
from rayraft.lab.chaos import admin, images
from rayraft.lab.chaos.clones import run_clone
from rayraft.lab.chaos.damage import Part, flip
from rayraft.lab.chaos.group import FRESH_SECONDS, Group
from rayraft.lab.chaos.load import LoadController
from rayraft.lab.chaos.records import NodeObservation
from rayraft.lab.chaos.schedule import DISK_LOSS_FAULTS, Fault, FaultKind
from rayraft.lab.chaos.testbed import disks
from rayraft.lab.chaos.testbed.machines import HEAD, BedError, Direction, paused
from rayraft.ray.admin.deadlines import FOREVER, deadline_expired, seconds_left
from rayraft.ray.discovery.names import SHARD_DIRECTORY_PREFIX
from rayraft.storage.guards.identity import read_identity

RECOVERY_TIMEOUT_SECONDS: Final = 240.0  # the timeout for a group to become healthy after a fault
TYPICAL_ADMIN_OPERATION_SECONDS: Final = 4.0  # the approximate duration of an admin operation
LEADER_TIMEOUT_SECONDS: Final = 20.0  # the timeout for finding a leader to target, even during another fault
# The minimum age of a stale image, in election timeouts. The peers need this long to learn that the disk has moved on.
STALE_IMAGE_ELECTION_TIMEOUTS: Final = 5
MAX_SHARDS: Final = 4  # the largest shard count to reshard to


class RecoveryError(Exception):
    """The group did not recover from a fault in the required way. This fails the run."""


@dataclass(slots=True)
class Injection:
    """The record of an attempt to inject a fault."""

    kind: FaultKind
    began: float
    target: str = ""
    healed: float = 0.0
    whole: float = 0.0  # when all nodes were running and caught up; 0 if not before the next fault
    failed: str = ""  # why the fault could not be injected
    missing: str = ""  # what was still wrong when the wait for a healthy group timed out
    recovery_error: str = ""
    refusal: str = ""  # how a foreign, rolled-back or cloned disk was refused
    is_cut_short: bool = False  # the run's time was up before the group had recovered

    def __str__(self) -> str:
        if self.whole:
            whole = f"healthy {self.whole - self.healed:.1f} s later"
        else:
            whole = (
                "still recovering when the time was up" if self.is_cut_short else f"NOT HEALTHY in time: {self.missing}"
            )
        problems = {"refused": self.refusal, "failed": self.failed, "INCORRECT RECOVERY": self.recovery_error}
        return "; ".join(
            [self.target or "no target", whole, *(f"{what}: {why}" for what, why in problems.items() if why)]
        )


type FunctionWithArguments = tuple[Any, ...]  # a function and its arguments
# Injects a fault, yields the name of its target, and undoes it. An interrupted run skips the undo, because its machines
# are destroyed.
type FaultGenerator = Iterator[str]


class Nemesis:
    """Injects faults into a group and its machines one at a time, and records them in `injections`."""

    def __init__(self, group: Group, load: LoadController | None = None, until: float = FOREVER) -> None:
        """A fault with several rounds begins none after the time ``until``."""
        self._group, self._machines, self._load, self._until = group, group.machines, load, until
        self.injections: list[Injection] = []
        self.current_injection: Injection | None = None
        self._target_selection_seed = 0  # selects the target of the current fault
        self._injectors: dict[FaultKind, Callable[[], FaultGenerator]] = {
            FaultKind.LEADER_KILLED: lambda: self._kill_process(self._leader()),
            FaultKind.FOLLOWER_KILLED: lambda: self._kill_process(self._pick_follower()),
            FaultKind.LEADER_MACHINE_KILLED: lambda: self._kill_machine(self._leader_not_on_head_machine().machine),
            FaultKind.MACHINE_KILLED: lambda: self._kill_machine(self._pick_non_head_machine()),
            FaultKind.HEAD_KILLED: lambda: self._kill_machine(HEAD),
            FaultKind.LEADER_ISOLATED: lambda: self._isolate(self._leader(), Direction.BOTH),
            FaultKind.LEADER_OUTBOUND_DROPPED: lambda: self._isolate(self._leader(), Direction.FORTH),
            FaultKind.LEADER_INBOUND_DROPPED: lambda: self._isolate(self._leader(), Direction.BACK),
            FaultKind.FOLLOWER_ISOLATED: lambda: self._isolate(self._pick_follower(), Direction.BOTH),
            FaultKind.PARTIAL_PARTITION: self._partition_with_bridge_machine,
            FaultKind.MACHINE_DISCONNECTED_FROM_HEAD: self._disconnect_machine_from_head,
            FaultKind.LEADER_PAUSED: self._pause_leader,
            FaultKind.DISK_FULL: self._fill_disk,
            FaultKind.BITS_FLIPPED: self._flip_bits,
            FaultKind.DIRECTORY_DELETED: self._delete_directory,
            FaultKind.FOREIGN_DISK: self._attach_foreign_disk,
            FaultKind.ROLLED_BACK_DISK: self._roll_back_disk,
            FaultKind.CLONED_DISK: self._clone_disk,
            FaultKind.SYNC_FAILED: self._fail_sync,
            FaultKind.POWER_LOST: self._lose_power,
            FaultKind.BLACKOUT: self._black_out,
            FaultKind.MEMBER_REPLACED: self._replace_member,
            FaultKind.SCALED_DOWN_AND_UP: self._scale_down_and_up,
            FaultKind.LEADERSHIP_TRANSFERRED: self._transfer_leadership,
            FaultKind.ROLLING_RESTART: self._rolling_restart,
            FaultKind.CLASS_UPGRADED: self._upgrade,
            FaultKind.OPERATOR_KILLED: self._kill_operator,
            FaultKind.MACHINE_REPLACED: self._replace_machine,
            FaultKind.ALL_MACHINES_REPLACED: self._replace_all_machines,
            FaultKind.MACHINE_WITHOUT_RAYRAFT: self._add_machine_without_rayraft,
            FaultKind.HOST_ACTOR_KILLED: self._kill_host_actor,
            FaultKind.RESHARDED: self._reshard,
            FaultKind.NODES_REBALANCED: self._rebalance,
            FaultKind.ARCHIVE_OUTAGE: self._disconnect_archive,
            FaultKind.GATEWAY_KILLED: self._kill_gateway,
        }

    def run_fault(self, fault: Fault) -> Injection:
        """Inject the fault for its duration, undo it, and wait until the group is healthy."""
        time.sleep(fault.delay)
        self._target_selection_seed = fault.target_selection_seed
        self._group.chosen = self._choose_target(self._group.numbers)
        injection = self._inject(fault.kind, fault.seconds, fault.overlapping_fault)
        try:
            self._clean_up()
            self._group.wait_until_whole(RECOVERY_TIMEOUT_SECONDS)
            injection.whole = time.monotonic()
        except BedError as error:
            if deadline_expired():
                injection.is_cut_short = True
            else:
                injection.missing = str(error)
        self.current_injection = None
        return injection

    def _inject(self, kind: FaultKind, seconds: float, companion: FaultKind | None = None) -> Injection:
        injection = self.current_injection = Injection(kind, time.monotonic())
        self.injections.append(injection)
        try:
            if kind in DISK_LOSS_FAULTS:
                self._group.wait_until_whole(LEADER_TIMEOUT_SECONDS)
            if self._load is not None:
                self._load.surge()
            with contextlib.contextmanager(self._injectors[kind])() as injection.target:
                time.sleep(seconds / 2)
                if companion is not None:
                    self._inject(companion, 1.0)
                time.sleep(seconds / 2)
        except RecoveryError as error:
            injection.recovery_error = str(error)
        except Exception as error:  # an admin operation can fail during a fault; the run continues
            if deadline_expired() and injection.target:
                injection.is_cut_short = True
            else:
                injection.failed = f"{type(error).__name__}: {error}"
        injection.healed = time.monotonic()
        return injection

    def _clean_up(self) -> None:
        """Clean up after a fault: heal the network, restart machines, and delete the directories of removed nodes."""
        self._machines.heal()
        for i, machine in self._machines.machines.items():
            if not machine.up:
                self._machines.start_machine(i)
            for disk in (*machine.disk.glob("node-*"), *machine.disk.glob(f"{SHARD_DIRECTORY_PREFIX}*/node-*")):
                if _belongs_to_removed_node(disk):  # as an operator would, because a small disk cannot hold many
                    shutil.rmtree(disk, ignore_errors=True)

    # --- target selection ---------------------------------------------------------------------------------------------

    def _choose_target[T](self, among: Sequence[T], otherwise: str = "no node is responding") -> T:
        if not among:
            raise BedError(otherwise)
        return among[self._target_selection_seed % len(among)]

    def _leader(self) -> NodeObservation:
        return self._group.wait_for_leader(timeout_s=LEADER_TIMEOUT_SECONDS)

    def _leader_not_on_head_machine(self) -> NodeObservation:
        """Return the leader, first transferring leadership if it is on the head machine."""
        leader = self._leader()
        if leader.machine != HEAD:
            return leader
        return self._group.transfer_to(next(machine for machine in self._group.now() if machine != HEAD))

    def _followers(self) -> list[NodeObservation]:
        leader = self._leader()
        return [seen for seen in self._group.now().values() if seen.node != leader.node]

    def _pick_follower(self) -> NodeObservation:
        return self._choose_target(self._followers())

    def _pick_non_head_machine(self) -> int:
        return self._choose_target([machine for machine in self._machines.up if machine != HEAD])

    def _pick_leader_or_follower(self) -> NodeObservation:
        return self._pick_follower() if self._target_selection_seed % 2 else self._leader()

    def _pick_variant(self) -> bool:
        """Choose between two variants of a fault, independently of its target."""
        return random.Random(self._target_selection_seed).random() < 0.5

    def _host_name(self, seen: NodeObservation) -> str:
        return self._machines.machines[seen.machine].name

    # --- faults -------------------------------------------------------------------------------------------------------

    def _kill_process(self, seen: NodeObservation) -> FaultGenerator:
        os.kill(self._group.process(seen.machine).id, signal.SIGKILL)
        yield _describe_node(seen)

    def _pause_leader(self) -> FaultGenerator:
        seen = self._leader()
        with paused(self._group.process(seen.machine)):
            yield _describe_node(seen)

    def _kill_machine(self, machine: int) -> FaultGenerator:
        self._machines.kill_machine(machine)
        yield f"m{machine}"
        self._machines.start_machine(machine)

    def _replace_machine(self) -> FaultGenerator:
        self._rebalance_before_fault()
        machine = self._pick_non_head_machine()
        with self._expect_membership_unchanged(machine):
            self._machines.kill_machine(machine)
            yield f"m{machine}"
            self._machines.replace_machine(machine)

    def _replace_all_machines(self) -> FaultGenerator:
        """Replace every machine in turn, including the head, as a Kubernetes node upgrade does."""
        self._rebalance_before_fault()
        order = random.Random(self._target_selection_seed).sample(self._machines.up, len(self._machines.up))
        injection = self.injections[-1]
        yield _describe_machines(order)
        for count, machine in enumerate(order, 1):
            with self._expect_membership_unchanged(machine):
                self._machines.stop_machine(machine)
                self._machines.replace_machine(machine)
            if time.monotonic() > self._until:
                injection.target = _describe_machines(order[:count])
                return

    def _rebalance_before_fault(self) -> None:
        """Rebalance the shards before a machine is replaced.

        Otherwise the new machine would trigger rebalancing, which the test would mistake for a node being rebuilt.
        """
        if self._group.shards is not None:
            self._group.order(admin.rebalance)

    @contextlib.contextmanager
    def _expect_membership_unchanged(self, machine: int) -> Iterator[None]:
        """Raise RecoveryError unless the machine's nodes resume after the block and no group has a new member."""
        group = self._group
        group.wait_until_whole(RECOVERY_TIMEOUT_SECONDS)
        nodes, voters = group.nodes_on(machine), group.voters()
        yield
        time.sleep(FRESH_SECONDS)  # until the old machine's last reports have expired
        with _timeout_as_recovery_error():
            group.wait_until(
                lambda: group.nodes_on(machine).items() >= nodes.items() or group.voters() != voters,
                f"the nodes of m{machine} did not resume on {self._machines.machines[machine].name}",
                RECOVERY_TIMEOUT_SECONDS,
            )
            if (now := group.voters()) != voters:
                raise RecoveryError(
                    f"a node was rebuilt although its disk is intact: voters changed from {voters} to {now}"
                )

    def _add_machine_without_rayraft(self) -> FaultGenerator:
        """Add a machine that cannot import rayraft, then kill the supervisor and delete a follower's data.

        The supervisor must restart on another machine and rebuild the follower.
        """
        with self._machines.machine_without_rayraft():
            seen = self._pick_follower()
            for i in self._machines.up:
                for supervisor in self._machines.processes(i, "ray::Supervisor"):
                    os.kill(supervisor.id, signal.SIGKILL)
            shutil.rmtree(self._group.disk_of(seen), ignore_errors=True)
            yield f"supervisor killed, directory of {_describe_node(seen)} deleted"
            with _timeout_as_recovery_error():
                self._group.wait_until_replaced(seen.node, RECOVERY_TIMEOUT_SECONDS)

    def _isolate(self, seen: NodeObservation, direction: Direction) -> FaultGenerator:
        self._machines.isolate(seen.machine, direction)
        yield _describe_node(seen)
        self._machines.heal()

    def _partition_with_bridge_machine(self) -> FaultGenerator:
        """Partition the machines into two halves, with one machine that can still reach both."""
        machines = list(self._machines.machines)
        turn = self._target_selection_seed % len(machines)
        middle, *others = machines[turn:] + machines[:turn]
        left, right = others[: len(others) // 2], others[len(others) // 2 :]
        self._machines.bridge(left, right)
        yield f"{_describe_machines(left)} | m{middle} | {_describe_machines(right)}"
        self._machines.heal()

    def _disconnect_machine_from_head(self) -> FaultGenerator:
        machine = self._pick_non_head_machine()
        self._machines.cut(HEAD, machine)
        yield f"m{machine}"
        self._machines.heal()

    def _fill_disk(self) -> FaultGenerator:
        machine = self._choose_target(sorted(self._machines.small_disks))
        self._machines.fill(machine)
        yield f"m{machine}"
        self._machines.make_room(machine)

    def _flip_bits(self) -> FaultGenerator:
        """Corrupt the log, hard state or a snapshot, then kill the process so that its restart reads the damage."""
        seen, part = self._pick_follower(), self._choose_target(list(Part))
        flip(self._group.disk_of(seen), part)
        os.kill(self._group.process(seen.machine).id, signal.SIGKILL)
        yield f"{part.value} of {_describe_node(seen)}"
        self._group.wait_until_replaced(seen.node)

    def _delete_directory(self) -> FaultGenerator:
        seen = self._pick_leader_or_follower()
        shutil.rmtree(self._group.disk_of(seen), ignore_errors=True)
        yield _describe_node(seen)
        self._group.wait_until_replaced(seen.node)

    def _attach_foreign_disk(self) -> FaultGenerator:
        seen = self._pick_leader_or_follower()
        with self._image_of(seen) as image:
            images.assign_to_another_group(image)
            yield from self._restart_on(image, seen, images.replace_directory, WrongDirectory)

    def _roll_back_disk(self) -> FaultGenerator:
        seen = self._pick_leader_or_follower()
        with self._image_of(seen) as image:
            self._wait_until_stale(seen)
            reboot = self._pick_variant() and seen.machine != HEAD
            yield from self._restart_on(image, seen, images.restore_in_place, LostDisk, reboot=reboot)

    def _clone_disk(self) -> FaultGenerator:
        """Run a clone of the node on another machine while the original runs, or move the node to a stale clone."""
        seen, injection = self._pick_leader_or_follower(), self.injections[-1]
        with self._image_of(seen) as image:
            if self._pick_variant():
                self._wait_until_stale(seen)
                self._machines.erase_host_watermarks(seen.machine)  # as on a machine that has never run the node
                yield from self._restart_on(image, seen, images.replace_directory, LostDisk)
                return
            machine = self._choose_target([each for each in self._machines.up if each != seen.machine])
            injection.target = f"{_describe_node(seen)}, with a live clone on m{machine}"
            arguments = self._group.name, seen.node, image, machine, RECOVERY_TIMEOUT_SECONDS
            is_refused, reports = self._group.order(run_clone, *arguments)
            if not is_refused:
                raise RecoveryError(f"neither copy of node {seen.node} was refused: {reports}")
            injection.refusal = reports
        yield injection.target
        with _timeout_as_recovery_error():
            self._group.wait_until_whole(RECOVERY_TIMEOUT_SECONDS)

    @contextlib.contextmanager
    def _image_of(self, seen: NodeObservation) -> Iterator[Path]:
        """Yield a copy of the node's directory, outside the machines' disks."""
        with tempfile.TemporaryDirectory(dir=self._machines.shared, ignore_cleanup_errors=True) as directory:
            image = Path(directory, "image")
            images.take_image(self._group.process(seen.machine), self._group.disk_of(seen), image)
            yield image

    def _wait_until_stale(self, seen: NodeObservation) -> None:
        """Wait until the node has entries that an image taken before this call lacks, and its peers know that."""
        group, start = self._group, time.monotonic()

        def has_advanced() -> bool:
            reports = group.reports_since(start, seen)
            return any(later.commit > first.last for first in reports[1:2] for later in reports)

        group.wait_until(has_advanced, f"node {seen.node} committed nothing new")
        time.sleep(STALE_IMAGE_ELECTION_TIMEOUTS * group.settings.election_timeout)

    def _restart_on(
        self,
        image: Path,
        seen: NodeObservation,
        install: Callable[[Path, Path], None],
        expected: type[StorageError],
        *,
        reboot: bool = False,
    ) -> FaultGenerator:
        """Restart the node on ``image``. Raise RecoveryError unless it takes no part and is rebuilt."""
        group, injection, directory = self._group, self.injections[-1], self._group.disk_of(seen)
        process = group.process(seen.machine)
        if reboot:
            self._machines.kill_machine(seen.machine)
            self._machines.erase_host_watermarks(seen.machine)
            install(directory, image)
            start = time.monotonic()
            self._machines.start_machine(seen.machine)
        else:
            with paused(process):  # Ray would restart a killed process on a half-written directory
                install(directory, image)
                start = time.monotonic()
                os.kill(process.id, signal.SIGKILL)
        yield _describe_node(seen) + (", with a reboot" if reboot else "")

        def is_rebuilt() -> bool:
            reports = [each for each in group.reports_since(start, seen) if reboot or each.pid != process.inner_id]
            injection.refusal = check_refusal(reports, expected)
            return (leader := group.leader()) is not None and seen.node not in leader.voters

        try:
            with _timeout_as_recovery_error():
                group.wait_until(is_rebuilt, f"node {seen.node} was not rebuilt", RECOVERY_TIMEOUT_SECONDS)
        except RecoveryError:
            injection.refusal = ""
            raise
        finally:
            shutil.rmtree(directory, ignore_errors=True)  # as an operator would; a foreign disk is never marked removed

    def _fail_sync(self) -> FaultGenerator:
        seen = self._pick_leader_or_follower()
        self._machines.fail_sync(seen.machine, self._group.process(seen.machine))
        yield _describe_node(seen)

    def _lose_power(self) -> FaultGenerator:
        machine = self._choose_target(
            sorted(self._machines.loop_disks), f"no disk here can lose power: {disks.why_not()}"
        )
        self._machines.lose_power(machine)
        yield f"m{machine}"
        self._machines.start_machine(machine)

    def _black_out(self) -> FaultGenerator:
        """Cut the power to all machines whose disks support it, at the same moment."""
        machines = sorted(self._machines.loop_disks)
        self._machines.lose_power(*machines)
        yield _describe_machines(machines)
        for machine in machines:
            self._machines.start_machine(machine)

    def _replace_member(self) -> FaultGenerator:
        old = self._pick_follower()
        new = self._group.order(admin.replace_member, self._group.name, old.node, self._host_name(old))
        yield f"node {old.node} replaced by node {new} on m{old.machine}"

    def _scale_down_and_up(self) -> FaultGenerator:
        """Remove two nodes, then add two on the same machines: a group of 5 shrinks to 3 and grows back to 5."""
        followers = self._followers()
        turn = self._target_selection_seed % len(followers)
        leaving = [followers[turn], followers[turn - 1]]
        self._group.order(admin.rescale, self._group.name, [(seen.node, self._host_name(seen)) for seen in leaving])
        yield " and ".join(map(_describe_node, leaving))

    def _transfer_leadership(self) -> FaultGenerator:
        to = self._pick_follower()
        self._group.transfer_to(to.machine)
        yield f"to {_describe_node(to)}"

    def _rolling_restart(self) -> FaultGenerator:
        """Perform a rolling restart, transferring leadership before the leader restarts."""
        self._group.order(admin.restart_nodes)
        yield "all nodes"

    def _upgrade(self) -> FaultGenerator:
        yield self._group.order(admin.upgrade_class, self._group.on_disk)

    def _kill_operator(self) -> FaultGenerator:
        """Kill the process that is running an admin operation, then complete the operation from a new process."""
        size, old, shards = self._group.nodes, self._pick_follower(), self._pick_new_shard_count()
        replaced = self._group.name, old.node, self._host_name(old)
        calls: dict[str, tuple[FunctionWithArguments, FunctionWithArguments]] = {
            "scaling down": ((admin.scale_to, size - 2), (admin.scale_to, size)),
            "scaling up": ((admin.scale_to, size), (admin.scale_to, size)),
            "replacing": ((admin.replace_member, *replaced), (admin.replace_if_member, *replaced)),
        }
        if self._group.shards is not None:
            calls["resharding"] = (admin.reshard, shards), (admin.reshard, shards)
        what, (operation, remedy) = self._choose_target(list(calls.items()))
        if what == "resharding":
            self._group.shards = shards
        if what == "scaling up":
            self._group.order(admin.scale_to, size - 2)
        operator = self._machines.begin_call(HEAD, *operation)
        after = self._target_selection_seed % 1000 / 1000 * TYPICAL_ADMIN_OPERATION_SECONDS
        time.sleep(after)
        operator.kill()
        yield f"{what}, after {after:.1f} s"
        self._group.order(*remedy)
        self._group.order(admin.wait_until_no_leftovers)

    def _kill_host_actor(self) -> FaultGenerator:
        """Kill a Host actor, the process that runs the nodes of several shards on one machine."""
        hosts = [(i, host) for i in self._machines.up for host in self._machines.processes(i, "ray::Host")]
        machine, host = self._choose_target(hosts, "no Host actor is left; every node has its own actor")
        os.kill(host.id, signal.SIGKILL)
        yield f"m{machine}"

    def _pick_new_shard_count(self) -> int:
        """Return a shard count that differs from the current one."""
        others = [number for number in range(1, MAX_SHARDS + 1) if number != self._group.shards]
        return others[self._target_selection_seed // MAX_SHARDS % len(others)]

    def _reshard(self) -> FaultGenerator:
        before, shards = self._group.shards, self._pick_new_shard_count()
        operator = self._machines.begin_call(HEAD, admin.reshard, shards)
        yield f"from {before} to {shards} shards"
        self._group.shards = shards
        try:
            operator.wait(seconds_left(admin.RESHARD_TIMEOUT_SECONDS + 60))
        finally:
            operator.kill()
        self._group.order(admin.reshard, shards)  # in case the operator failed

    def _rebalance(self) -> FaultGenerator:
        """Rebalance the nodes, which earlier faults have concentrated on fewer machines."""
        yield f"{self._group.order(admin.rebalance)} nodes"

    def _disconnect_archive(self) -> FaultGenerator:
        assert self._group.archive is not None
        store = self._group.archive.readlink()
        hidden = store.rename(store.with_suffix(".hidden"))
        yield "all machines"
        hidden.rename(store)

    def _kill_gateway(self) -> FaultGenerator:
        gateway = self._choose_target(self._machines.processes(HEAD, "ray::GatewayActor"), "no gateway is running")
        os.kill(gateway.id, signal.SIGKILL)
        yield f"m{HEAD}"


def check_refusal(reports: Sequence[NodeObservation], expected: type[StorageError]) -> str:
    """Return how a node on a wrong disk was refused. Raise RecoveryError if it took part, or gave another reason.

    An observer can miss the error, but the supervisor rebuilds only a node that reports a lost disk this quickly.
    """
    for report in reports:
        if report.leader or report.serves:
            raise RecoveryError(
                f"node {report.node} took part from a wrong disk, as {report.role} in term {report.term}"
            )
    failure = next((report for report in reports if report.state == "failed"), None)
    if failure is None:
        return "rebuilt before its error was observed"
    if failure.error_type != expected.__name__:
        raise RecoveryError(
            f"node {failure.node} reported {failure.error_type}, not {expected.__name__}: {failure.error}"
        )
    return f"{failure.error_type}: {failure.error}"


@contextlib.contextmanager
def _timeout_as_recovery_error() -> Iterator[None]:
    """Convert a timed-out wait into a RecoveryError, unless the end of the run has shortened it."""
    try:
        yield
    except BedError as error:
        if deadline_expired():
            raise
        raise RecoveryError(str(error)) from error


def _belongs_to_removed_node(disk: Path) -> bool:
    try:
        identity = read_identity(disk)
    except StorageError:
        return False
    return identity is not None and identity.removed


def _describe_node(seen: NodeObservation) -> str:
    return f"node {seen.node} on m{seen.machine}"


def _describe_machines(machines: list[int]) -> str:
    return ", ".join(f"m{machine}" for machine in machines)
