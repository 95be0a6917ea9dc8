"""The replicated object of a chaos run, seen through journals that no fault reaches."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from rayraft.errors import RayraftError
from rayraft.lab.chaos.machines import HEAD, BedError, Machines, Process, selector, wait_for
from rayraft.lab.chaos.orders import NAME, read_everything, start_group, transfer_leadership
from rayraft.lab.chaos.records import Books, Seen, Tail, Worked, lost_commands, repeated_commands
from rayraft.lab.chaos.station import STOP, ClientPlan, Station, start_on_each
from rayraft.lab.chaos.work import finish_work, start_workers, work_problems
from rayraft.lab.history import Kind, Limits, Operation, Report, check
from rayraft.lab.history import Verdict as Judgement
from rayraft.lab.history.models import KeyValueEntry
from rayraft.ray.names import SHARD_DIRECTORY, shard_name
from rayraft.ray.settings import Settings

NODES: Final = 3  # of each group of a spread object
FRESH_SECONDS: Final = 1.0  # older reports of a node are ignored
EVERYTHING_SECONDS: Final = 120.0  # the limit of most waits: the machines may be slow
DRIVER_SECONDS: Final = 400.0  # the limit for a driver that carries out an order


@dataclass(frozen=True, slots=True)
class Verdict:
    """What the histories of all clients prove."""

    commands: int  # acknowledged
    history: Report
    lost: list[Operation]
    repeated: list[str]

    @property
    def good(self) -> bool:
        return self.history.verdict is Judgement.LINEARIZABLE and not self.lost and not self.repeated


class Group:
    """The group and its clients. Call `poll` often: it reads what the stations have written since the last call.

    The object may also be spread over several groups. One of them is the ``chosen`` one then: what is said of a leader,
    or of the node on a machine, is said of this group.
    """

    def __init__(
        self,
        machines: Machines,
        homes: Sequence[int],
        settings: Settings,
        shards: int | None = None,
        *,
        by_label: bool = False,
    ) -> None:
        """Place one node on each machine in ``homes``: node 1 on the first, and so on.

        With ``shards`` so many groups have `NODES` nodes each, on any of these machines. With ``by_label`` the
        placement is a label selector, which also matches replacement machines, and the nodes come in any order.
        """
        self.machines = machines
        self.homes = list(homes)
        self._placement = selector(homes) if by_label else [machines.machines[home].name for home in homes]
        self.shards = shards
        self.nodes = len(self.homes) if shards is None else NODES
        self.chosen = 0
        self.settings = settings
        self.books = Books()
        self.worked: list[Worked] = []
        self.seen: list[Seen] = []
        self._newest: dict[tuple[int, int], Seen] = {}  # by group and machine
        self._journals = machines.shared / "journals"
        self._journals.mkdir(exist_ok=True)
        self._polling = threading.Lock()  # the status line may call `poll` at the same time as the nemesis
        self._tail = Tail(self._journals)

    # --- its life -----------------------------------------------------------------------------------------------------

    def order(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function as an operator does: in a new driver, on the machine of Ray's head."""
        return self.machines.call(HEAD, function, *arguments, timeout_s=DRIVER_SECONDS)

    def start(self) -> None:
        """Start the group, or resume it from the machines' disks."""
        self.order(start_group, self._placement, self.nodes, self.shards, self.machines.data, self.settings)

    def start_stations(self, plan: ClientPlan) -> None:
        """Start clients and an observer on every machine."""
        self.order(start_on_each, sorted(self.machines.machines), Station, NAME, self._journals, plan)
        wait_for(self.leader, EVERYTHING_SECONDS, "no observer reports a leader")

    def start_workers(self) -> None:
        """Start a coordinator, and a worker on every machine."""
        self.order(start_workers, sorted(self.machines.machines), self.machines.data, self._journals)

    def finish_work(self) -> list[str]:
        """Have the rest of the work done, and return what was wrong with it. The stations must have stopped."""
        try:
            left = self.order(finish_work)
        except (BedError, RayraftError) as error:
            return [f"the work was not finished: {error}"]
        self.poll()
        return work_problems(self.worked, left)

    def stop_stations(self) -> None:
        (self._journals / STOP).touch()

    # --- what is seen -------------------------------------------------------------------------------------------------

    def poll(self) -> None:
        with self._polling:
            for record in self._tail.poll():
                if isinstance(record, Worked):
                    self.worked.append(record)
                elif isinstance(record, Seen):
                    self.seen.append(record)
                    self._newest[record.group, record.machine] = record
                else:
                    self.books.add(record)

    @property
    def name(self) -> str:
        return NAME if self.shards is None else shard_name(NAME, self.chosen)

    @property
    def numbers(self) -> range:
        """The groups of the object."""
        return range(self.shards or 1)

    def now(self, group: int | None = None) -> dict[int, Seen]:
        """Return, by machine, the newest report of each node that answers."""
        self.poll()
        group = self.chosen if group is None else group
        horizon = time.monotonic() - FRESH_SECONDS
        return {
            seen.machine: seen for (of, _), seen in sorted(self._newest.items()) if of == group and seen.at > horizon
        }

    def leader(self, among: list[int] | None = None, group: int | None = None) -> Seen | None:
        """Return the newest term's leader if it serves, else None. Consider only the machines ``among``, if given."""
        leaders = [seen for machine, seen in self.now(group).items() if among is None or machine in among]
        newest = max((seen for seen in leaders if seen.role == "leader"), key=lambda seen: seen.term, default=None)
        return newest if newest is not None and newest.serves else None

    def wait_for_leader(self, among: list[int] | None = None, timeout_s: float = EVERYTHING_SECONDS) -> Seen:
        where = f" on the machines {among}" if among else ""
        return wait_for(lambda: self.leader(among), timeout_s, f"no leader serves{where}")

    def wait_until_whole(self, timeout_s: float = EVERYTHING_SECONDS) -> None:
        """Wait until every node votes, runs, knows the one leader, and has applied what is committed now."""
        goals = {group: max((seen.commit for seen in self.now(group).values()), default=0) for group in self.numbers}
        self.wait_until(
            lambda: all(self._is_whole(*each) for each in goals.items()), "the group is not whole", timeout_s
        )

    def _is_whole(self, group: int, goal: int) -> bool:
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
        """Wait until ``node`` is no voter any more."""
        self.wait_until(
            lambda: (leader := self.leader()) and node not in leader.voters, f"node {node} is not replaced", timeout_s
        )

    def nodes_on(self, machine: int) -> dict[int, int]:
        """Return, by group, the id of the node that runs on ``machine``."""
        found = {group: self.now(group).get(machine) for group in self.numbers}
        return {group: seen.node for group, seen in found.items() if seen is not None and seen.state == "running"}

    def voters(self) -> dict[int, list[int]]:
        """Return the voters of each group, as soon as all groups have a leader."""

        def find() -> dict[int, list[int]] | None:
            leaders = {group: self.leader(group=group) for group in self.numbers}
            found = {group: sorted(leader.voters) for group, leader in leaders.items() if leader is not None}
            return found if len(found) == len(leaders) else None

        return wait_for(find, EVERYTHING_SECONDS, "a group has no leader")

    def disk_of(self, seen: Seen) -> Path:
        """Return the directory of a node, as a path for this process."""
        disk = self.machines.machines[seen.machine].disk
        return (disk if self.shards is None else disk / f"{SHARD_DIRECTORY}{seen.group}") / f"node-{seen.node}"

    def wait_for_commands(self, count: int) -> None:
        """Wait until ``count`` more commands are acknowledged."""
        self.poll()
        goal = len(self.books.acknowledged) + count
        self.wait_until(lambda: len(self.books.acknowledged) >= goal, f"fewer than {count} commands were acknowledged")

    def explain(self) -> str:
        machines = sorted(self.machines.machines)
        if self.shards is None:
            now = self.now()
            return "; ".join(f"m{each}: {_describe(now[each]) if each in now else 'no answer'}" for each in machines)
        return "; ".join(
            f"group {group}: " + (", ".join(f"m{at}: {_describe(seen)}" for at, seen in now.items()) or "no answer")
            for group, now in ((group, self.now(group)) for group in self.numbers)
        )

    def process(self, machine: int) -> Process:
        """Return the process of the node on this machine."""

        def find() -> Process | None:
            seen = self.now().get(machine)
            if seen is None or seen.state != "running":
                return None
            return next((each for each in self.machines.processes(machine) if each.inner_id == seen.pid), None)

        return wait_for(find, EVERYTHING_SECONDS, f"no node runs on m{machine}")

    # --- the verdict --------------------------------------------------------------------------------------------------

    def verdict(self) -> Verdict:
        """Read the whole state, and look for one order of all operations that explains every answer."""
        begun = time.monotonic()
        final = self.order(read_everything)
        ended = time.monotonic()
        self.poll()
        history = self.books.history()
        lost = lost_commands(history, final, begun)
        for key in history.by_key():
            history.operations.append(Operation("final", Kind.READ, key, None, final.get(key), begun, ended))
        report = check(history, KeyValueEntry(), Limits(steps=5_000_000))
        return Verdict(len(self.books.acknowledged), report, lost, repeated_commands(final))

    def transfer_to(self, machine: int) -> Seen:
        """Transfer leadership to the node of ``machine``, and return its report as the leader."""
        node = self.now()[machine].node
        self.order(transfer_leadership, self.name, node)
        self.wait_until(lambda: (leader := self.leader()) and leader.machine == machine, f"m{machine} does not lead")
        return self.now()[machine]

    def wait_until(self, condition: Callable[[], Any], otherwise: str, timeout_s: float = EVERYTHING_SECONDS) -> Any:
        """Wait until ``condition`` holds, and `poll` meanwhile. Raise BedError with ``otherwise`` and all reports."""

        def probe() -> Any:
            self.poll()
            return condition()

        try:
            return wait_for(probe, timeout_s, otherwise)
        except BedError as error:
            raise BedError(f"{error}: {self.explain()}") from None


def _describe(seen: Seen) -> str:
    leads = f" (voters: {', '.join(map(str, seen.voters))})" if seen.role == "leader" else ""
    return f"node {seen.node} {seen.state} {seen.role} of {seen.term}{leads}, applied {seen.applied} {seen.error}"
