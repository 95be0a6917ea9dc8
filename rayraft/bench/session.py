"""Connect to Ray and start a replicated store for a benchmark, and clean up both afterward."""

import contextlib
import logging
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import ray
from rich.console import Console

from rayraft.bench.address import check_address, unused_cluster_warning
from rayraft.bench.group_watch import end_watch
from rayraft.bench.load.bottleneck import warn
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.scratch import (
    cluster_cleanup,
    local_cleanup,
    scratch_directory,
    temporary_group_name,
    why_unwritable,
)
from rayraft.client.handle import Handle
from rayraft.lab.local_ray import lab_session, starts_ray
from rayraft.machine.keyvalue import KeyValue
from rayraft.ray.admin.deadlines import deadline
from rayraft.ray.machines.autoscaler import MachineRequest
from rayraft.ray.machines.disk_survey import alive_machines
from rayraft.ray.machines.machine_tasks import submit_on_machine
from rayraft.ray.machines.placement import UNCONSTRAINED_PLACEMENT
from rayraft.ray.machines.provisioning import MachineShortfall, wait_for_machines
from rayraft.ray.spec import NodeReport
from rayraft.ray.startup.options import resolve_data_dir
from rayraft.ray.startup.start import start
from rayraft.util.console import make_console

AUTOSCALE_TIMEOUT_SECONDS: Final = 600.0  # timeout for the autoscaler to add machines
REMOTE_TASK_TIMEOUT_SECONDS: Final = 60.0  # timeout for a task on another machine, which may be down


@contextlib.contextmanager
def bench_session(address: str | None, stage: ProgressDisplay | None = None) -> Iterator[Console]:
    """Connect to Ray like `lab_session`, and yield a console on stdout. All other stdout is suppressed.

    The benchmark kills workers on purpose, and Ray prints a long message for each one regardless of its logging
    settings. Janitors remove the groups and directories of the block, even if this process is killed.
    """
    stage = stage or ProgressDisplay(make_console())
    with contextlib.ExitStack() as stack:
        devnull = stack.enter_context(open(os.devnull, "w"))
        stack.enter_context(contextlib.redirect_stdout(devnull))
        log = logging.getLogger("rayraft")
        # Show warnings, but not the messages about groups starting and stopping.
        if not log.hasHandlers() and logging.lastResort is not None:
            log.addHandler(logging.lastResort)
            stack.callback(log.removeHandler, logging.lastResort)
        if not ray.is_initialized():
            check_address(address)
        if not address and starts_ray(address) and (warning := unused_cluster_warning()):
            log.warning("warning: %s", warning)
        stack.enter_context(local_cleanup())  # ends last, when no node of a local Ray can write any more
        title, is_shared = "Connecting to Ray" if address else "Starting Ray", not starts_ray(address)
        session = lab_session(address)
        stack.enter_context(session if ray.is_initialized() else stage.enter_with_progress(title, session))
        if is_shared:
            stack.enter_context(cluster_cleanup())
        yield stage.console


@contextlib.contextmanager
def reserve_machines(nodes: int, on_progress: Callable[[str], None]) -> Iterator[None]:
    """On an autoscaled Ray cluster, request one machine per node, up to its limit, and keep them reserved."""

    def check() -> MachineShortfall:
        lack = MachineShortfall.for_new_nodes(
            nodes, alive_machines(UNCONSTRAINED_PLACEMENT.label), UNCONSTRAINED_PLACEMENT
        )
        # Nodes share machines if the cluster cannot grow.
        return lack._replace(required_count=min(1, lack.required_count))

    with MachineRequest() as request:
        if ray.is_initialized():
            with deadline(AUTOSCALE_TIMEOUT_SECONDS):
                wait_for_machines("bench", UNCONSTRAINED_PLACEMENT, check, on_progress, request)
        yield


@dataclass(frozen=True, slots=True)
class DataDirSettings:
    """Where the nodes store their data, and whether to keep it afterward."""

    data_dir: Path | None = None  # None: a temporary directory
    keep: bool = False

    def __post_init__(self) -> None:
        if self.data_dir is not None:
            object.__setattr__(self, "data_dir", resolve_data_dir(self.data_dir))

    def directory(self) -> contextlib.AbstractContextManager[Path]:
        """Return a new directory that this machine can write to: a temporary one if only others have `data_dir`."""
        if self.data_dir and ray.is_initialized() and (reason := why_unwritable(self.data_dir)):
            warn(
                "data_dir",
                f"The client's machine cannot write to {self.data_dir} ({reason}). rayraft's nodes use it, but "
                "baselines and compared systems use the temporary directory, which may be on another disk. To compare "
                "on the same disk, run the benchmark on a machine that has it.",
            )
            return scratch_directory(keep=self.keep)
        return scratch_directory(self.data_dir, keep=self.keep)

    def node_directory(self) -> contextlib.AbstractContextManager[Path]:
        """Return a new directory for a group. It need not exist on this machine, because nodes create their own."""
        is_elsewhere = self.data_dir is not None and bool(why_unwritable(self.data_dir))
        return scratch_directory(self.data_dir, keep=self.keep, create=not is_elsewhere)


@contextlib.contextmanager
def temporary_group(disks: DataDirSettings, cls: type = KeyValue, **options: Any) -> Iterator[Handle]:
    """Start a group with `start` options. On exit, shut it down and delete its data unless ``keep`` is set."""
    with disks.node_directory() as directory:
        name = temporary_group_name()
        options = {"allow_colocated": True, "allow_ephemeral": True, **options}
        handle: Handle = start(cls, name=name, data_dir=directory, **options)
        try:
            yield handle
        except Exception:
            end_watch(handle)  # a lost machine may be the cause, and the run keeps what it has finished
            raise
        else:
            end_watch(handle)
        finally:
            if disks.keep or "archive" in options:
                handle.cluster.shutdown()
            else:
                handle.cluster._terminate()  # data that is about to be deleted needs no snapshot


def machine_count(handle: Handle) -> int:
    """Return the number of machines on which a group, or the first shard of an object, was started."""
    found: Any = handle.cluster.found
    return len(set((found[0] if isinstance(found, dict) else found).places.values()))


def node_reports(handle: Handle) -> list[NodeReport]:
    """Return the reports of the reachable nodes."""
    return [report for report in handle.cluster.status().values() if isinstance(report, NodeReport)]


def is_this_machine(host: str) -> bool:
    """Return whether a hostname identifies this machine. Cloned machines and containers can share one."""
    addresses = {node["NodeManagerAddress"] for node in ray.nodes() if node["NodeManagerHostname"] == host}
    return host == os.uname().nodename and addresses == {ray.util.get_node_ip_address()}


def node_host_caller(report: NodeReport) -> Callable[..., Any]:
    """Return `call_on_node_host` for one node, with the lookup of its machine already done."""
    is_local = is_this_machine(report.host)

    def call(function: Callable[..., Any], *arguments: Any) -> Any:
        if is_local:
            return function(*arguments)
        task = submit_on_machine(report.home, lambda: function(*arguments))  # Ray rejects built-ins such as `os.kill`
        return ray.get(task, timeout=REMOTE_TASK_TIMEOUT_SECONDS)

    return call


def call_on_node_host(report: NodeReport, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call ``function`` on the node's machine, as a Ray task if it is remote, and return the result."""
    return node_host_caller(report)(function, *arguments)
