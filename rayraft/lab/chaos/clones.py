"""Run a second process with a node's identity on a copy of its disk. This runs in a driver on one of the machines."""

from dataclasses import replace
from pathlib import Path
from typing import Final

import ray

from rayraft.errors import LostDisk
from rayraft.lab.chaos.testbed.machines import selector
from rayraft.ray.admin.actors import result_of
from rayraft.ray.admin.cluster import find_cluster
from rayraft.ray.admin.deadlines import poll
from rayraft.ray.admin.membership import spec_of
from rayraft.ray.node import Node
from rayraft.ray.process.service import concurrency_groups
from rayraft.ray.spec import NodeReport, NodeState

REPORT_TIMEOUT_SECONDS: Final = 2.0
REPORT_INTERVAL_SECONDS: Final = 0.1


def run_clone(group: str, node: int, directory: Path, machine: int, timeout_s: float) -> tuple[bool, str]:
    """Run a clone of ``node`` on ``machine`` until it or the original reports LostDisk.

    Return whether one of them was refused in time, and what they reported. The clone exits with the driver.
    """
    cluster = find_cluster(group)
    spec = replace(spec_of(cluster, node), directory=str(directory), data_dir="")
    actor_class = ray.remote(num_cpus=0, max_restarts=-1, concurrency_groups=concurrency_groups(spec.links))(Node)
    clone = actor_class.options(label_selector=selector([machine]), max_concurrency=8).remote(spec)
    states: dict[str, str] = {}
    for _ in poll(timeout_s, REPORT_INTERVAL_SECONDS):
        for name, actor in (("clone", clone), ("original", cluster.actor(node))):
            report = result_of(actor.report.remote(), REPORT_TIMEOUT_SECONDS)
            if not isinstance(report, NodeReport):
                states[name] = "does not respond"
            elif report.state is NodeState.FAILED and isinstance(report.error, LostDisk):
                return True, f"the {name} reported LostDisk: {report.error}"
            else:
                states[name] = f"is {report.state.value}" + (f" ({report.error!r})" if report.error else "")
    return False, ", and ".join(f"the {name} {state}" for name, state in states.items())
