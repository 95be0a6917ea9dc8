"""Survey the machines for a group's data by running a short task on each."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, ClassVar

import ray
from ray.exceptions import RayError

from rayraft.errors import NoQuorum, StorageError
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.placement import MACHINE_NAME_PLACEHOLDER, Machine, Place
from rayraft.ray.private import is_ray_client
from rayraft.ray.survey import Answer, DiskSurvey, _read_membership, _retire, _set_aside, examine_machine

MACHINE_LIVENESS_CHECK_SECONDS = 1.0  # between checks for which machines are up
SCAN_RETRY_SECONDS = 10.0  # a worker on a busy machine takes up to five seconds to start
POLL_SECONDS = 3.0  # how long one `BackgroundSurvey.poll` waits
CHECK_SECONDS, HANG_SECONDS = 0.1, 60.0  # its check interval, and the delay before it tries another worker
MAX_TASKS_PER_MACHINE = 4  # concurrent tasks per machine


def survey(
    data_dir: str, machines: Sequence[Machine], timeout_s: float, *, strict: bool = True, group: str = ""
) -> DiskSurvey:
    """Scan ``data_dir`` on every machine, skipping machines that are down, are draining or lack rayraft.

    With ``group``, also search for its directories under other machine names. Ray takes up to a minute to detect a lost
    machine. If a live machine does not respond, raise NoQuorum if ``strict``, and otherwise skip it.
    """
    begun = time.monotonic()
    here = None if is_ray_client() else ray.get_runtime_context().get_node_id()
    answers: dict[Place, Answer | bool] = {}
    asked: list[tuple[Machine, Any]] = []
    for machine in machines:
        if here in machine.ray_nodes:
            with contextlib.suppress(PermissionError):  # the user that Ray runs as may have access
                answers[machine.place] = examine_machine(data_dir, machine.name, group, insist=True)
                continue
        if machine.drain_deadline is None:  # Ray starts no tasks on a draining machine
            asked.append((machine, _submit_scan(machine, data_dir, group)))
    for machine, task in asked:
        try:
            answer = _wait_for_result(machine, data_dir, group, task, begun, timeout_s)
        except NoQuorum:
            if strict:
                raise
            continue
        if answer is not None:
            answers[machine.place] = answer
    return _build_survey(answers, machines)


class BackgroundSurvey:
    """Surveys machines without blocking for long. A new machine may take minutes to install its environment.

    All surveys in a process take turns on each machine. Otherwise, every shard would start its own worker there.
    """

    # Each machine's latest task, and when it began.
    _latest_tasks: ClassVar[dict[tuple[str, ...], tuple[Any, float]]] = {}
    _lock = threading.Lock()

    def __init__(self) -> None:
        self._tasks: dict[tuple[str, ...], list[Any]] = {}  # keyed by each machine's Ray nodes
        self._failed: dict[tuple[str, ...], float] = {}

    def poll(self, data_dir: str, machines: Sequence[Machine], group: str = "") -> DiskSurvey:
        """Return the results that have arrived from ``machines``, and cancel the tasks on all other machines."""
        for ray_nodes in self._tasks.keys() - {machine.ray_nodes for machine in machines}:
            self._cancel(ray_nodes)
        answers: dict[Place, Answer | bool] = {}
        end = time.monotonic() + POLL_SECONDS
        while True:
            for machine in machines:
                if (
                    machine.place not in answers
                    and (answer := self._poll_machine(machine, data_dir, group)) is not None
                ):
                    answers[machine.place] = answer
            if len(answers) == len(machines) or time.monotonic() >= end:
                return _build_survey(answers, machines)
            time.sleep(CHECK_SECONDS)

    def _poll_machine(self, machine: Machine, data_dir: str, group: str) -> Answer | bool | None:
        """Return the machine's result if it has arrived. Otherwise, submit a task if one is due."""
        key, now = machine.ray_nodes, time.monotonic()
        tasks = self._tasks.setdefault(key, [])
        for task in [task for task in tasks if _is_done(task)]:
            tasks.remove(task)
            try:
                answer: Answer | bool = ray.get(task)
            except RayError:
                self._failed[key] = now
            else:
                self._cancel(key)
                return answer
        if len(tasks) < MAX_TASKS_PER_MACHINE and now - self._failed.get(key, -math.inf) >= SCAN_RETRY_SECONDS:
            with self._lock:
                for other in [other for other, (_, since) in self._latest_tasks.items() if now - since >= HANG_SECONDS]:
                    del self._latest_tasks[other]
                if key not in self._latest_tasks or (not tasks and _is_done(self._latest_tasks[key][0])):
                    tasks.append(_submit_scan(machine, data_dir, group))
                    self._latest_tasks[key] = tasks[-1], now
        return None

    def _cancel(self, ray_nodes: tuple[str, ...]) -> None:
        self._failed.pop(ray_nodes, None)
        for task in self._tasks.pop(ray_nodes):
            ray.cancel(task, force=True)


def _is_done(task: Any) -> bool:
    return bool(ray.wait([task], timeout=0)[0])


def _build_survey(answers: Mapping[Place, Answer | bool], machines: Sequence[Machine]) -> DiskSurvey:
    unusable = {place: answer for place, answer in answers.items() if isinstance(answer, bool)}
    return DiskSurvey(
        {place: answer for place, answer in answers.items() if not isinstance(answer, bool)}, machines, unusable
    )


def _wait_for_result(
    machine: Machine, data_dir: str, group: str, task: Any, begun: float, timeout_s: float
) -> Answer | bool | None:
    """Wait for the result from a machine whose task was submitted at ``begun``. Return None if it goes down.

    A worker may hang during or after startup, so another task is submitted after a while. Raises NoQuorum.
    """
    tasks, workers, again, reason = [task], 1, begun + SCAN_RETRY_SECONDS, "none responded"
    try:
        while True:
            soon = max(0.0, min(MACHINE_LIVENESS_CHECK_SECONDS, begun + timeout_s - time.monotonic()))
            done, tasks = ray.wait(tasks, num_returns=1, timeout=soon)
            try:
                if done:
                    result: Answer | bool = ray.get(done[0])
                    return result
            except RayError as error:
                reason = " ".join(str(error).split())
                time.sleep(MACHINE_LIVENESS_CHECK_SECONDS)
            if not any(node["Alive"] and node["NodeID"] in machine.ray_nodes for node in ray.nodes()):
                return None
            now = time.monotonic()
            if now > begun + timeout_s:
                raise NoQuorum(
                    f"machine {machine.name} is up but did not report the contents of "
                    f"{data_dir.replace(MACHINE_NAME_PLACEHOLDER, machine.name)} within {timeout_s:.0f} s, "
                    "after trying "
                    ""
                    f"{workers} Ray worker(s): {reason}. Check whether it is overloaded, or exclude it with "
                    "placement=, and try again"
                )
            if not tasks or (now > again and len(tasks) < MAX_TASKS_PER_MACHINE):
                tasks.append(_submit_scan(machine, data_dir, group))
                workers, again = workers + 1, now + SCAN_RETRY_SECONDS
    finally:
        for each in tasks:
            ray.cancel(each, force=True)


def _submit_scan(machine: Machine, data_dir: str, group: str) -> Any:
    path = data_dir.replace(MACHINE_NAME_PLACEHOLDER, machine.name)
    return _task_on_machine(_examine_if_installed, machine.place).remote(path, data_dir, machine.name, group)


def _examine_if_installed(path: str, data_dir: str, machine: str, group: str) -> Answer | bool:
    """Scan this machine. If rayraft cannot be imported, return only whether there is data under ``path``."""
    import glob

    try:
        import rayraft.ray.survey as installed
    except ImportError:
        return any(glob.glob(f"{glob.escape(path)}/{shard}node-*/identity") for shard in ("", "shard-*/"))
    if not hasattr(installed, "examine_machine"):  # an older version
        return installed.examine(path)
    return installed.examine_machine(data_dir, machine, group)


_examine_if_installed.__module__ = "__main__"  # so that it is pickled by value


def retire_disk_remotely(place: Place, directory: str, node: NodeId, cluster_id: str, timeout_s: float) -> None:
    """Mark the disk of a removed node whose process cannot do so. Another node's disk is left unchanged."""
    ray.get(_task_on_machine(_retire, place).remote(directory, node, cluster_id), timeout=timeout_s)


def set_disk_aside_remotely(place: Place, directory: str, disk_id: str, timeout_s: float) -> str:
    """Move a superseded disk out of the way, and return its new path. Raises WrongDirectory or NoQuorum."""
    return str(_run_on_machine(_set_aside, place, timeout_s, directory, disk_id))


def read_configuration_remotely(disks: Iterable[tuple[Place, str]], timeout_s: float) -> Configuration | None:
    """Return the configuration in the newest of these logs, if any is readable. Raises StorageError or NoQuorum."""
    logs = [_run_on_machine(_read_membership, place, timeout_s, directory) for place, directory in disks]
    return max((log for log in logs if log and log[1].voters), key=lambda log: log[0], default=(None, None))[1]


def _run_on_machine(function: object, place: Place, timeout_s: float, *arguments: object) -> Any:
    try:
        return ray.get(_task_on_machine(function, place).remote(*arguments), timeout=timeout_s)
    except RayError as error:
        cause = getattr(error, "cause", None)
        raise cause if isinstance(cause, StorageError) else NoQuorum(f"{place} did not respond: {error}") from None


def _task_on_machine(function: object, place: Place) -> ray.remote_function.RemoteFunction:
    return ray.remote(num_cpus=0, max_retries=0)(function).options(**place.options())
