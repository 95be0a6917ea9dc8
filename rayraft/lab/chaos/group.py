"""The replicated object of a chaos run, observed through journals that faults cannot affect."""

import contextlib
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from rayraft.gateway.url import DEFAULT_PORT
from rayraft.lab.chaos.admin import OBJECT_NAME, start_gateway, start_group, transfer_leadership
from rayraft.lab.chaos.records import (
    JournalReader,
    NodeObservation,
    OperationLog,
    WorkRecord,
    duplicated_commands,
    lost_commands,
)
from rayraft.lab.chaos.station import STOP_SIGNAL_FILE, ClientPlan, GatewayAccess, Station, start_on_each_machine
from rayraft.lab.chaos.testbed.machines import HEAD, BedError, Driver, Machines, Process, selector, wait_for
from rayraft.lab.chaos.work import start_workers
from rayraft.lab.history import Kind, Limits, Operation, Report, check
from rayraft.lab.history import Verdict as Judgement
from rayraft.lab.history.models import KeyValueEntry
from rayraft.ray.admin.deadlines import seconds_left
from rayraft.ray.discovery.names import SHARD_DIRECTORY_PREFIX, shard_name
from rayraft.ray.settings import Settings
from rayraft.util.locks import new_lock

NODES: Final = 3  # per shard of a sharded object
FRESH_SECONDS: Final = 1.0  # node reports older than this are ignored
EVERYTHING_SECONDS: Final = 120.0  # the default timeout for waits; generous because the machines can be slow
DRIVER_SECONDS: Final = 400.0  # the timeout for a driver that runs an admin operation
POLL_SECONDS: Final = 0.1  # between the probes of a wait, which take CPU time from the machines


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of checking all client histories."""

    commands: int  # the number of acknowledged commands
    history: Report
    lost: list[Operation]
    repeated: list[str]

    @property
    def good(self) -> bool:
        return self.history.verdict is Judgement.LINEARIZABLE and not self.lost and not self.repeated


def check_operations(log: OperationLog, final: dict[str, Any] | None, invoked: float, returned: float) -> Verdict:
    """Check the operations, and the ``final`` state if there is one, which was read between these two times."""
    history, lost = log.history(), []
    if final is not None:
        lost = lost_commands(history, final, invoked)
        for key in history.by_key():
            history.operations.append(Operation("final", Kind.READ, key, None, final.get(key), invoked, returned))
    limits = Limits(max_transitions=5_000_000, deadline=time.monotonic() + seconds_left())
    report = check(history, KeyValueEntry(), limits)
    return Verdict(len(log.acknowledged), report, lost, duplicated_commands(final or {}))


class Group:
    """The group under test and its clients. Call `poll` regularly to read new journal records.

    If the object is sharded, methods that refer to the leader or to the node on a machine apply to the ``chosen``
    shard.
    """

    def __init__(
        self,
        machines: Machines,
        homes: Sequence[int],
        settings: Settings,
        shards: int | None = None,
        *,
        by_label: bool = False,
        on_disk: bool = False,
        archived: bool = False,
    ) -> None:
        """Place one node on each machine in ``homes``: node 1 on the first, and so on.

        With ``shards``, create that many shards of `NODES` nodes each, on any of these machines. With ``by_label``, the
        placement is a label selector that also matches replacement machines, and nodes are placed in any order.
        """
        self.machines = machines
        self.homes = list(homes)
        self._placement = selector(homes) if by_label else [machines.machines[home].name for home in homes]
        self.shards = shards
        self.on_disk = on_disk  # whether the object is a `DiskKeyValue`
        # A link to the archive's directory. A dangling link is an outage.
        self.archive = machines.shared / "archive" if archived else None
        self._gateway: GatewayAccess | None = None
        self._drivers: dict[int, Driver] = {}  # by thread; see `one_driver`
        self.nodes = len(self.homes) if shards is None else NODES
        self.chosen = 0
        self.settings = settings
        self.books = OperationLog()
        self.worked: list[WorkRecord] = []
        self.seen: list[NodeObservation] = []
        self._latest_reports: dict[tuple[int, int], NodeObservation] = {}  # by (shard, machine)
        self.journal_directory = machines.shared / "journals"
        self.journal_directory.mkdir(exist_ok=True)
        if self.archive is not None:
            (machines.shared / "store").mkdir()
            self.archive.symlink_to(machines.shared / "store")
        self._poll_lock = new_lock()  # the status line and the nemesis can call `poll` concurrently
        self._journal_reader = JournalReader(self.journal_directory)

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    def order(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Run an admin operation: call ``function`` in a new driver on the head machine, as an operator would."""
        thread = threading.get_ident()
        with contextlib.nullcontext() if thread in self._drivers else self.one_driver():
            if self._drivers[thread].is_closed:  # the previous operation has timed out
                self._drivers[thread] = Driver(self.machines, HEAD, DRIVER_SECONDS)
            return self._drivers[thread].call(function, *arguments)

    @contextlib.contextmanager
    def one_driver(self) -> Iterator[None]:
        """Run this thread's admin operations in the same driver, because starting one takes seconds."""
        self._drivers[threading.get_ident()] = Driver(self.machines, HEAD, DRIVER_SECONDS)
        try:
            yield
        finally:
            self._drivers.pop(threading.get_ident()).close()

    def start(self) -> None:
        """Start the group, or resume it from the machines' disks."""
        data = self.machines.data
        self.order(
            start_group, self._placement, self.nodes, self.shards, data, self.settings, self.on_disk, self.archive
        )

    def start_gateway(self) -> None:
        """Start a gateway on the head machine, whose address never changes. Half of the later clients use it."""
        host, token, authority = self.machines.machines[HEAD].address, secrets.token_hex(32), self.machines.authority
        self.order(start_gateway, host, token, *authority.issue(host))
        self._gateway = GatewayAccess(f"{host}:{DEFAULT_PORT}", token, authority.certificate)

    def start_stations(self, plan: ClientPlan) -> None:
        """Start a station (clients and an observer) on every machine."""
        arguments = OBJECT_NAME, self.journal_directory, plan, self._gateway
        self.order(start_on_each_machine, sorted(self.machines.machines), Station, *arguments)
        self.wait_until(self.leader, "no observer reports a leader")

    def start_workers(self) -> None:
        """Start a Coordinator group, and one worker on every machine."""
        machines = self.machines
        self.order(start_workers, sorted(machines.machines), machines.data, self.journal_directory, self._gateway)

    def stop_stations(self) -> None:
        (self.journal_directory / STOP_SIGNAL_FILE).touch()

    # --- observation --------------------------------------------------------------------------------------------------

    def poll(self) -> None:
        with self._poll_lock:
            for record in self._journal_reader.poll():
                if isinstance(record, WorkRecord):
                    self.worked.append(record)
                elif isinstance(record, NodeObservation):
                    self.seen.append(record)
                    self._latest_reports[record.group, record.machine] = record
                else:
                    self.books.add(record)

    @property
    def name(self) -> str:
        return OBJECT_NAME if self.shards is None else shard_name(OBJECT_NAME, self.chosen)

    @property
    def numbers(self) -> range:
        """The shard numbers. An unsharded object has only shard 0."""
        return range(self.shards or 1)

    def now(self, group: int | None = None) -> dict[int, NodeObservation]:
        """Return the latest report from each responsive node, by machine."""
        self.poll()
        group = self.chosen if group is None else group
        horizon = time.monotonic() - FRESH_SECONDS
        return {
            seen.machine: seen
            for (of, _), seen in sorted(self._latest_reports.items())
            if of == group and seen.at > horizon
        }

    def reports_since(self, start: float, node: NodeObservation) -> list[NodeObservation]:
        """Return the reports of the same node that were recorded after ``start``, oldest first."""
        return [seen for seen in self.seen if seen.at > start and (seen.group, seen.node) == (node.group, node.node)]

    def leader(self, among: list[int] | None = None, group: int | None = None) -> NodeObservation | None:
        """Return the leader of the highest term if it is serving, else None. ``among`` filters by machine."""
        leaders = [seen for machine, seen in self.now(group).items() if among is None or machine in among]
        newest = max((seen for seen in leaders if seen.role == "leader"), key=lambda seen: seen.term, default=None)
        return newest if newest is not None and newest.serves else None

    def wait_for_leader(self, among: list[int] | None = None, timeout_s: float = EVERYTHING_SECONDS) -> NodeObservation:
        where = f" on machines {among}" if among else ""
        return wait_for(lambda: self.leader(among), timeout_s, f"no leader is serving{where}", POLL_SECONDS)

    def wait_until_whole(self, timeout_s: float = EVERYTHING_SECONDS) -> None:
        """Wait until the group is healthy.

        Every node must be a running voter, agree on the leader, and have applied everything that is committed now.
        """
        goals = {group: max((seen.commit for seen in self.now(group).values()), default=0) for group in self.numbers}
        self.wait_until(
            lambda: all(self._is_healthy(*each) for each in goals.items()), "the group is not healthy", timeout_s
        )

    def _is_healthy(self, group: int, goal: int) -> bool:
        seen = [each for each in self.now(group).values() if each.state == "running"]
        leader = self.leader(group=group)
        return (
            len(seen) == self.nodes
            and leader is not None
            and sorted(leader.voters) == sorted(each.node for each in seen)
            and len({each.leader for each in seen}) == 1
            and min(each.applied for each in seen) >= goal
        )

    def wait_until_replaced(self, node: int, timeout_s: float = EVERYTHING_SECONDS) -> None:
        """Wait until ``node`` is no longer a voter."""
        self.wait_until(
            lambda: (leader := self.leader()) and node not in leader.voters, f"node {node} was not replaced", timeout_s
        )

    def nodes_on(self, machine: int) -> dict[int, int]:
        """Return the ID of each node running on ``machine``, by shard."""
        reports = {group: self.now(group).get(machine) for group in self.numbers}
        return {group: seen.node for group, seen in reports.items() if seen is not None and seen.state == "running"}

    def voters(self) -> dict[int, list[int]]:
        """Wait until every shard has a leader, and return the voters by shard."""

        def find() -> dict[int, list[int]] | None:
            leaders = {group: self.leader(group=group) for group in self.numbers}
            voters = {group: sorted(leader.voters) for group, leader in leaders.items() if leader is not None}
            return voters if len(voters) == len(leaders) else None

        return wait_for(find, EVERYTHING_SECONDS, "a group has no leader", POLL_SECONDS)

    def disk_of(self, seen: NodeObservation) -> Path:
        """Return a node's data directory, as seen from this process."""
        disk = self.machines.machines[seen.machine].disk
        return (disk if self.shards is None else disk / f"{SHARD_DIRECTORY_PREFIX}{seen.group}") / f"node-{seen.node}"

    def explain(self) -> str:
        machines = sorted(self.machines.machines)
        if self.shards is None:
            now = self.now()
            return "; ".join(
                f"m{each}: {_describe_node_report(now[each]) if each in now else 'no response'}" for each in machines
            )
        return "; ".join(
            f"shard {group}: "
            + (", ".join(f"m{at}: {_describe_node_report(seen)}" for at, seen in now.items()) or "no response")
            for group, now in ((group, self.now(group)) for group in self.numbers)
        )

    def process(self, machine: int) -> Process:
        """Return the process of the node on ``machine``."""

        def find() -> Process | None:
            seen = self.now().get(machine)
            if seen is None or seen.state != "running":
                return None
            return next((each for each in self.machines.processes(machine) if each.inner_id == seen.pid), None)

        return wait_for(find, EVERYTHING_SECONDS, f"no node is running on m{machine}", POLL_SECONDS)

    # --- verdict ------------------------------------------------------------------------------------------------------

    def check_history(self, final: dict[str, Any] | None, read_at: float) -> Verdict:
        """Check the history, and the ``final`` state if there is one. Its read began at ``read_at``."""
        now = time.monotonic()
        self.poll()
        return check_operations(self.books, final, read_at, now)

    def transfer_to(self, machine: int) -> NodeObservation:
        """Transfer leadership to the node on ``machine``, and return its report once it is leader."""
        node = self.now()[machine].node
        self.order(transfer_leadership, self.name, node)
        self.wait_until(
            lambda: (leader := self.leader()) and leader.machine == machine, f"m{machine} did not become leader"
        )
        return self.now()[machine]

    def wait_until(self, condition: Callable[[], Any], otherwise: str, timeout_s: float = EVERYTHING_SECONDS) -> Any:
        """Poll until ``condition`` holds. On timeout, raise BedError with the message ``otherwise`` and all reports."""

        def probe() -> Any:
            self.poll()
            return condition()

        try:
            return wait_for(probe, timeout_s, otherwise, POLL_SECONDS)
        except BedError as error:
            raise BedError(f"{error}: {self.explain()}") from None


def _describe_node_report(seen: NodeObservation) -> str:
    leads = f" (voters: {', '.join(map(str, seen.voters))})" if seen.role == "leader" else ""
    return f"node {seen.node} {seen.state} {seen.role} in term {seen.term}{leads}, applied {seen.applied} {seen.error}"
