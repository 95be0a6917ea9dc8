"""Survey the machines for a group's data by running a short task on each."""

import contextlib
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import ray
from ray.exceptions import RayError

from rayraft.errors import NoQuorum, StorageError
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.machines.disk_survey import Answer, DiskSurvey, _read_membership, _retire, _set_aside, examine_machine
from rayraft.ray.machines.machine_tasks import submit_on_machine
from rayraft.ray.machines.placement import MACHINE_NAME_PLACEHOLDER, Machine, Place
from rayraft.ray.private import is_ray_client
from rayraft.util.locks import new_lock

MACHINE_LIVENESS_CHECK_SECONDS = 1.0  # between checks for which machines are up
SCAN_RETRY_SECONDS = 10.0  # a worker on a busy machine takes up to five seconds to start
POLL_SECONDS = 3.0  # how long one `BackgroundSurvey.poll` waits
CHECK_SECONDS = 0.1  # between checks for whether another task is due
HANG_SECONDS = 60.0  # the delay before a `BackgroundSurvey` tries another worker
MAX_TASKS_PER_MACHINE = 4  # concurrent tasks per machine


@dataclass(slots=True)
class DiskScan:
    """The tasks that scan one machine. A worker may fail, or hang during or after startup, so there can be several."""

    machine: Machine
    data_dir: str
    group: str
    tasks: list[Any] = field(default_factory=list)
    worker_count: int = 0
    submitted_at: float = -math.inf
    failed_at: float = -math.inf
    failure: str = "none responded"

    @property
    def path(self) -> str:
        return self.data_dir.replace(MACHINE_NAME_PLACEHOLDER, self.machine.name)

    def submit(self) -> None:
        arguments = self.path, self.data_dir, self.machine.name, self.group
        self.tasks.append(submit_on_machine(self.machine.place, _examine_if_installed, *arguments))
        self.worker_count, self.submitted_at = self.worker_count + 1, time.monotonic()

    def take_result(self) -> Answer | bool | None:
        for task in [*filter(_is_done, self.tasks)]:
            self.tasks.remove(task)
            try:
                result: Answer | bool = ray.get(task)
                return result
            except RayError as error:
                self.failed_at, self.failure = time.monotonic(), " ".join(str(error).split())
        return None

    def cancel(self) -> None:
        while self.tasks:
            ray.cancel(self.tasks.pop(0), force=True)


def _collect(
    scans: Iterable[DiskScan], submit_if_due: Callable[[DiskScan], None], seconds: float
) -> dict[Place, Answer | bool]:
    """Return the results that arrive within ``seconds``. The other scans keep running."""
    answers: dict[Place, Answer | bool] = {}
    end, waiting = time.monotonic() + seconds, list(scans)
    while True:
        for scan in [*waiting]:
            if (result := scan.take_result()) is not None:
                answers[scan.machine.place] = result
                scan.cancel()
                waiting.remove(scan)
            elif len(scan.tasks) < MAX_TASKS_PER_MACHINE:
                submit_if_due(scan)
        if not waiting or time.monotonic() >= end:
            return answers
        if tasks := [task for scan in waiting for task in scan.tasks]:
            ray.wait(tasks, timeout=CHECK_SECONDS)
        else:
            time.sleep(CHECK_SECONDS)


def survey(
    data_dir: str, machines: Sequence[Machine], timeout_s: float, *, strict: bool = True, group: str = ""
) -> DiskSurvey:
    """Scan ``data_dir`` on every machine, skipping machines that are down, are draining or lack rayraft.

    With ``group``, also search for its directories under other machine names. Ray takes up to a minute to detect a lost
    machine. If a live machine does not respond, raise NoQuorum if ``strict``, and otherwise skip it.
    """
    deadline = time.monotonic() + timeout_s
    here = None if is_ray_client() else ray.get_runtime_context().get_node_id()
    answers: dict[Place, Answer | bool] = {}
    scans = []
    for machine in machines:
        if here in machine.ray_nodes:
            with contextlib.suppress(PermissionError):  # the user that Ray runs as may have access
                answers[machine.place] = examine_machine(data_dir, machine.name, group, insist=True)
                continue
        if not machine.is_draining:  # Ray starts no tasks on a draining machine
            scans.append(DiskScan(machine, data_dir, group))
    waiting = scans
    try:
        while waiting:
            seconds = min(MACHINE_LIVENESS_CHECK_SECONDS, deadline - time.monotonic())
            answers |= _collect(waiting, _submit_if_due, seconds)
            if waiting := [scan for scan in waiting if scan.machine.place not in answers]:
                up = {node["NodeID"] for node in ray.nodes() if node["Alive"]}
                waiting = [scan for scan in waiting if not up.isdisjoint(scan.machine.ray_nodes)]
            if time.monotonic() > deadline:
                break
    finally:
        for scan in scans:
            scan.cancel()
    if strict and waiting:
        scan = waiting[0]
        raise NoQuorum(
            f"machine {scan.machine.name} is up but did not report the contents of {scan.path} within "
            f"{timeout_s:.0f} s, after trying {scan.worker_count} Ray worker(s): {scan.failure}. Check whether it is "
            "overloaded, or exclude it with placement=, and try again"
        )
    return _build_survey(answers, machines)


def _submit_if_due(scan: DiskScan) -> None:
    due = scan.submitted_at + SCAN_RETRY_SECONDS if scan.tasks else scan.failed_at + MACHINE_LIVENESS_CHECK_SECONDS
    if time.monotonic() >= due:
        scan.submit()


class BackgroundSurvey:
    """Surveys machines without blocking for long. A new machine may take minutes to install its environment.

    All surveys in a process take turns on each machine. Otherwise, every shard would start its own worker there.
    """

    # Each machine's latest task, and when it began.
    _latest_tasks: ClassVar[dict[tuple[str, ...], tuple[Any, float]]] = {}
    _lock = new_lock()

    def __init__(self) -> None:
        self._scans: dict[tuple[str, ...], DiskScan] = {}  # unfinished, keyed by each machine's Ray nodes

    def poll(self, data_dir: str, machines: Sequence[Machine], group: str = "") -> DiskSurvey:
        """Return the results that have arrived from ``machines``, and cancel the tasks on all other machines."""
        for ray_nodes in self._scans.keys() - {machine.ray_nodes for machine in machines}:
            self._scans.pop(ray_nodes).cancel()
        for machine in machines:
            self._scans.setdefault(machine.ray_nodes, DiskScan(machine, data_dir, group))
        answers = _collect(self._scans.values(), self._submit_in_turn, POLL_SECONDS)
        self._scans = {key: scan for key, scan in self._scans.items() if scan.machine.place not in answers}
        return _build_survey(answers, machines)

    def _submit_in_turn(self, scan: DiskScan) -> None:
        key, now = scan.machine.ray_nodes, time.monotonic()
        if now - scan.failed_at < SCAN_RETRY_SECONDS:
            return
        with self._lock:
            for other in [other for other, (_, since) in self._latest_tasks.items() if now - since >= HANG_SECONDS]:
                del self._latest_tasks[other]
            if key not in self._latest_tasks or (not scan.tasks and _is_done(self._latest_tasks[key][0])):
                scan.submit()
                self._latest_tasks[key] = scan.tasks[-1], now


def _is_done(task: Any) -> bool:
    return bool(ray.wait([task], timeout=0)[0])


def _build_survey(answers: Mapping[Place, Answer | bool], machines: Sequence[Machine]) -> DiskSurvey:
    unusable = {place: answer for place, answer in answers.items() if isinstance(answer, bool)}
    return DiskSurvey(
        {place: answer for place, answer in answers.items() if not isinstance(answer, bool)}, machines, unusable
    )


def _examine_if_installed(path: str, data_dir: str, machine: str, group: str) -> Answer | bool:
    """Scan this machine. If rayraft cannot be imported, return only whether there is data under ``path``."""
    import glob
    import importlib

    try:
        installed = importlib.import_module("rayraft.ray.machines.disk_survey")
    except ImportError:
        return any(glob.glob(f"{glob.escape(path)}/{shard}node-*/identity") for shard in ("", "shard-*/"))
    answer: Answer = installed.examine_machine(data_dir, machine, group)
    return answer


_examine_if_installed.__module__ = "__main__"  # so that it is pickled by value


def retire_disk_remotely(place: Place, directory: str, node: NodeId, cluster_id: str, timeout_s: float) -> None:
    """Mark the disk of a removed node whose process cannot do so. Another node's disk is left unchanged."""
    ray.get(submit_on_machine(place, _retire, directory, node, cluster_id), timeout=timeout_s)


def set_disk_aside_remotely(place: Place, directory: str, disk_id: str, timeout_s: float) -> str:
    """Move a superseded disk out of the way, and return its new path. Raises WrongDirectory or NoQuorum."""
    return str(run_on_machine(_set_aside, place, timeout_s, directory, disk_id))


def read_membership_remotely(
    place: Place, directory: str, timeout_s: float
) -> tuple[tuple[int, int], Configuration] | None:
    """Call `_read_membership` on a machine. Raises StorageError or NoQuorum."""
    log: tuple[tuple[int, int], Configuration] | None = run_on_machine(_read_membership, place, timeout_s, directory)
    return log


def run_on_machine(function: Callable[..., Any], place: Place, timeout_s: float, *arguments: object) -> Any:
    try:
        return ray.get(submit_on_machine(place, function, *arguments), timeout=timeout_s)
    except RayError as error:
        cause = getattr(error, "cause", None)
        raise cause if isinstance(cause, StorageError) else NoQuorum(f"{place} did not respond: {error}") from None
