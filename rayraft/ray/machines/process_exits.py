"""Process exit checks: query other machines for whether client processes have exited."""

import contextlib
from collections.abc import Collection, Iterable
from concurrent.futures import as_completed
from typing import Any

import ray

from rayraft.client.process.identity import host_of, process_state
from rayraft.raft.types import NodeId
from rayraft.ray.discovery.names import node_handle
from rayraft.ray.machines.machine_tasks import submit_on_machine
from rayraft.ray.machines.placement import Place
from rayraft.util.process_state import ProcessState

NODE_TIMEOUT_SECONDS = 0.5  # timeout for the group's nodes, which reply within milliseconds
TASK_TIMEOUT_SECONDS = 8.0  # timeout for a Ray worker to start and reply
_STATE_IN_REPLY = {ProcessState.EXITED: True, ProcessState.RUNNING: False, ProcessState.UNKNOWN: None}


def query_process_exits(group: str, nodes: Iterable[NodeId], processes: Collection[str]) -> dict[str, bool]:
    """Return whether each process has exited. Processes with an unknown status are omitted.

    A node on the same machine as the process replies at once. On other machines, Ray must start a worker first.
    """
    calls = []
    for node in nodes:
        with contextlib.suppress(Exception):  # the node is down
            calls.append(node_handle(group, node).which_ended.remote(list(processes)))
    exited = _collect_exit_statuses(calls, len(processes), NODE_TIMEOUT_SECONDS)
    hosts = {host_of(process) for process in processes if process not in exited}
    calls = []
    for machine in ray.nodes() if hosts else ():
        if machine["Alive"] and (host := machine["NodeManagerHostname"]) in hosts:
            there = [process for process in processes if host_of(process) == host]
            calls.append(submit_on_machine(Place("", machine["NodeManagerAddress"]), which_ended, there))
    return exited | _collect_exit_statuses(calls, len(processes) - len(exited), TASK_TIMEOUT_SECONDS)


def _collect_exit_statuses(calls: Iterable[Any], count: int, timeout_s: float) -> dict[str, bool]:
    """Collect replies until ``count`` processes have a known status or the timeout expires."""
    exited: dict[str, bool] = {}
    with contextlib.suppress(TimeoutError):
        for future in as_completed([question.future() for question in calls], timeout_s):
            if future.exception() is None:
                exited |= {process: ended for process, ended in future.result().items() if ended is not None}
            if len(exited) == count:
                break
    return exited


def which_ended(processes: Collection[str]) -> dict[str, bool | None]:
    """Return whether each process has exited, or None for a process that did not run on this machine."""
    return {process: _STATE_IN_REPLY[process_state(process)] for process in processes}
