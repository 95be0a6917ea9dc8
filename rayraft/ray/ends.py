"""Process exit checks: query other machines for whether client processes have exited."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable
from concurrent.futures import as_completed
from typing import Any

import ray

from rayraft.client.identity import has_exited, host_of
from rayraft.raft.types import NodeId
from rayraft.ray.names import node_handle
from rayraft.ray.placement import Place

NODES_SECONDS = 0.5  # timeout for the group's nodes, which reply within milliseconds
TASKS_SECONDS = 8.0  # timeout for a Ray worker to start and reply


def ask_machines(group: str, nodes: Iterable[NodeId], processes: Collection[str]) -> dict[str, bool]:
    """Return whether each process has exited. Processes with an unknown status are omitted.

    A node on the same machine as the process replies at once. On other machines, Ray must start a worker first.
    """
    questions = []
    for node in nodes:
        with contextlib.suppress(Exception):  # the node is down or runs an older version
            questions.append(node_handle(group, node).which_ended.remote(list(processes)))
    found = _answers(questions, len(processes), NODES_SECONDS)
    hosts = {host_of(process) for process in processes if process not in found}
    questions = []
    for machine in ray.nodes() if hosts else ():
        if machine["Alive"] and (host := machine["NodeManagerHostname"]) in hosts:
            there = [process for process in processes if host_of(process) == host]
            place = Place("", machine["NodeManagerAddress"])
            task = ray.remote(num_cpus=0, max_retries=0)(which_ended).options(**place.options())
            questions.append(task.remote(there))
    return found | _answers(questions, len(processes) - len(found), TASKS_SECONDS)


def _answers(questions: Iterable[Any], count: int, timeout_s: float) -> dict[str, bool]:
    """Collect replies until ``count`` processes have a known status or the timeout expires."""
    found: dict[str, bool] = {}
    with contextlib.suppress(TimeoutError):
        for future in as_completed([question.future() for question in questions], timeout_s):
            if future.exception() is None:
                found |= {process: ended for process, ended in future.result().items() if ended is not None}
            if len(found) == count:
                break
    return found


def which_ended(processes: Collection[str]) -> dict[str, bool | None]:
    """Return whether each process has exited, or None for a process that did not run on this machine."""
    return {process: has_exited(process) for process in processes}
