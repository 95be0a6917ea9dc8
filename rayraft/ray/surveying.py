"""Asks machines what they have stored of a group, with a short task on each one."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import ray
from ray.exceptions import RayError

from rayraft.errors import NoQuorum
from rayraft.raft.types import NodeId
from rayraft.ray.context import is_ray_client
from rayraft.ray.placement import MACHINE_FIELD, Machine, Place
from rayraft.ray.survey import Answer, Survey, _retire, examine_machine

LIVENESS_SECONDS = 1.0  # between two checks which machines are up
ASK_AGAIN_SECONDS = 10.0  # a worker that starts on a busy machine takes up to five
POLL_SECONDS = 3.0  # for which a `BackgroundSurvey` waits at a time
TURN_SECONDS, HANG_SECONDS = 0.1, 60.0  # between its checks, and until it asks another worker
MAX_ASKED = 4  # workers of one machine at once


def survey(
    data_dir: str, machines: Sequence[Machine], timeout_s: float, *, strict: bool = True, group: str = ""
) -> Survey:
    """Ask every machine what it has under ``data_dir``. Those that are down, drained or lack rayraft are left out.

    With ``group``, they also look for its directories under the names of other machines. Ray takes up to a minute to
    notice that a machine is gone. Raises NoQuorum if a machine that is up does not answer; unless ``strict``, it is
    left out, too.
    """
    begun = time.monotonic()
    here = None if is_ray_client() else ray.get_runtime_context().get_node_id()
    answers: dict[Place, Answer | bool] = {}
    asked: list[tuple[Machine, Any]] = []
    for machine in machines:
        if here in machine.ray_nodes:
            with contextlib.suppress(PermissionError):  # it can be read by the user that Ray runs as
                answers[machine.place] = examine_machine(data_dir, machine.name, group, insist=True)
                continue
        if machine.leaves is None:  # else Ray starts no task there
            asked.append((machine, _ask(machine, data_dir, group)))
    for machine, task in asked:
        try:
            answer = _answer_of(machine, data_dir, group, task, begun, timeout_s)
        except NoQuorum:
            if strict:
                raise
            continue
        if answer is not None:
            answers[machine.place] = answer
    return _collect(answers, machines)


class BackgroundSurvey:
    """Asks machines without waiting long for them: a new one may take minutes to install the runtime environment.

    All surveys of a process take turns on a machine. Otherwise each shard would start a worker of its own there.
    """

    _turns: ClassVar[dict[tuple[str, ...], tuple[Any, float]]] = {}  # each machine's latest task, and when it began
    _lock = threading.Lock()

    def __init__(self) -> None:
        self._tasks: dict[tuple[str, ...], list[Any]] = {}  # by the Ray nodes of a machine
        self._failed: dict[tuple[str, ...], float] = {}

    def poll(self, data_dir: str, machines: Sequence[Machine], group: str = "") -> Survey:
        """Return the answers of ``machines`` that have arrived. Questions to any other machine are cancelled."""
        for ray_nodes in self._tasks.keys() - {machine.ray_nodes for machine in machines}:
            self._cancel(ray_nodes)
        answers: dict[Place, Answer | bool] = {}
        end = time.monotonic() + POLL_SECONDS
        while True:
            for machine in machines:
                if machine.place not in answers and (answer := self._advance(machine, data_dir, group)) is not None:
                    answers[machine.place] = answer
            if len(answers) == len(machines) or time.monotonic() >= end:
                return _collect(answers, machines)
            time.sleep(TURN_SECONDS)

    def _advance(self, machine: Machine, data_dir: str, group: str) -> Answer | bool | None:
        """Return the machine's answer if it is there; otherwise ask it if that is due."""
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
        if len(tasks) < MAX_ASKED and now - self._failed.get(key, -math.inf) >= ASK_AGAIN_SECONDS:
            with self._lock:
                for other in [other for other, (_, since) in self._turns.items() if now - since >= HANG_SECONDS]:
                    del self._turns[other]
                if key not in self._turns or (not tasks and _is_done(self._turns[key][0])):
                    tasks.append(_ask(machine, data_dir, group))
                    self._turns[key] = tasks[-1], now
        return None

    def _cancel(self, ray_nodes: tuple[str, ...]) -> None:
        self._failed.pop(ray_nodes, None)
        for task in self._tasks.pop(ray_nodes):
            ray.cancel(task, force=True)


def _is_done(task: Any) -> bool:
    return bool(ray.wait([task], timeout=0)[0])


def _collect(answers: Mapping[Place, Answer | bool], machines: Sequence[Machine]) -> Survey:
    unusable = {place: answer for place, answer in answers.items() if isinstance(answer, bool)}
    return Survey(
        {place: answer for place, answer in answers.items() if not isinstance(answer, bool)}, machines, unusable
    )


def _answer_of(
    machine: Machine, data_dir: str, group: str, task: Any, begun: float, timeout_s: float
) -> Answer | bool | None:
    """Return the answer of a machine that was asked when the survey had ``begun``; None if it is away.

    A worker may hang when it starts or later, so another one is asked after a while. Raises NoQuorum.
    """
    tasks, workers, again, trouble = [task], 1, begun + ASK_AGAIN_SECONDS, "none has answered"
    try:
        while True:
            soon = max(0.0, min(LIVENESS_SECONDS, begun + timeout_s - time.monotonic()))
            done, tasks = ray.wait(tasks, num_returns=1, timeout=soon)
            try:
                if done:
                    found: Answer | bool = ray.get(done[0])
                    return found
            except RayError as error:
                trouble = " ".join(str(error).split())
                time.sleep(LIVENESS_SECONDS)
            if not any(node["Alive"] and node["NodeID"] in machine.ray_nodes for node in ray.nodes()):
                return None
            now = time.monotonic()
            if now > begun + timeout_s:
                raise NoQuorum(
                    f"machine {machine.name} is up, but did not report within {timeout_s:.0f} s what is in "
                    f"{data_dir.replace(MACHINE_FIELD, machine.name)}, though {workers} of Ray's workers there were "
                    f"asked: {trouble}. Check whether it is overloaded, or exclude it with placement=, and try again"
                )
            if not tasks or (now > again and len(tasks) < MAX_ASKED):
                tasks.append(_ask(machine, data_dir, group))
                workers, again = workers + 1, now + ASK_AGAIN_SECONDS
    finally:
        for each in tasks:
            ray.cancel(each, force=True)


def _ask(machine: Machine, data_dir: str, group: str) -> Any:
    path = data_dir.replace(MACHINE_FIELD, machine.name)
    return _task(_examine_if_installed, machine.place).remote(path, data_dir, machine.name, group)


def _examine_if_installed(path: str, data_dir: str, machine: str, group: str) -> Answer | bool:
    """Return a machine's answer. If it cannot import rayraft, return whether there is data under ``path``."""
    import glob

    try:
        import rayraft.ray.survey as installed
    except ImportError:
        return any(glob.glob(f"{glob.escape(path)}/{shard}node-*/identity") for shard in ("", "shard-*/"))
    if not hasattr(installed, "examine_machine"):  # an older version
        return installed.examine(path)
    return installed.examine_machine(data_dir, machine, group)


_examine_if_installed.__module__ = "__main__"  # so that it is pickled by value


def mark_removed(place: Place, directory: str, node: NodeId, cluster_id: str, timeout_s: float) -> None:
    """Mark the disk of a removed node whose process cannot do it. The disk of another node is not changed."""
    ray.get(_task(_retire, place).remote(directory, node, cluster_id), timeout=timeout_s)


def _task(function: object, place: Place) -> ray.remote_function.RemoteFunction:
    return ray.remote(num_cpus=0, max_retries=0)(function).options(**place.options())
