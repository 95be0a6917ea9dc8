"""Connect to Ray, and start a replicated store for a measurement; both are cleaned up afterwards."""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import shutil
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import ray
from rich.console import Console

from rayraft.client.handle import Handle
from rayraft.console import make_console
from rayraft.lab.bench.progress import Stage
from rayraft.machine.keyvalue import KeyValue
from rayraft.ray.autoscaler import MachineRequest
from rayraft.ray.operate.actors import gather
from rayraft.ray.operate.deadlines import deadline
from rayraft.ray.operate.provisioning import Shortfall, wait_for_machines
from rayraft.ray.placement import ANYWHERE, Place
from rayraft.ray.session import ray_session
from rayraft.ray.spec import NodeReport
from rayraft.ray.starting import start
from rayraft.ray.survey import alive_machines

MACHINES_SECONDS: Final = 600.0  # for the autoscaler to add machines
ELSEWHERE_SECONDS: Final = 60.0  # for a function on another machine, which may be down


@contextlib.contextmanager
def bench_session(address: str | None, stage: Stage | None = None) -> Iterator[Console]:
    """Connect to Ray as in `ray_session`, and give a console on stdout. Nothing else is printed there meanwhile.

    Ray prints a page about every worker that dies, whatever its settings of logging; here workers die on purpose.
    """
    stage = stage or Stage(make_console())
    with contextlib.ExitStack() as stack:
        nowhere = stack.enter_context(open(os.devnull, "w"))
        stack.enter_context(contextlib.redirect_stdout(nowhere))
        log = logging.getLogger("rayraft")
        # Show warnings, and no news of groups that come and go.
        if not log.hasHandlers() and logging.lastResort is not None:
            log.addHandler(logging.lastResort)
            stack.callback(log.removeHandler, logging.lastResort)
        title = "Connecting to Ray" if address else "Starting Ray"
        with ray_session(address) if ray.is_initialized() else stage.starting(title, ray_session(address)):
            yield stage.console


@contextlib.contextmanager
def enough_machines(nodes: int, on_progress: Callable[[str], None]) -> Iterator[None]:
    """On an autoscaled cluster, get a machine for each node as far as it can grow, and keep them meanwhile."""

    def check() -> Shortfall:
        lack = Shortfall.of(nodes, alive_machines(ANYWHERE.label), ANYWHERE)
        return lack._replace(needed=min(1, lack.needed))  # nodes share machines if there are no more

    with MachineRequest() as request:
        if ray.is_initialized():
            with deadline(MACHINES_SECONDS):
                wait_for_machines("bench", ANYWHERE, check, on_progress, request)
        yield


@dataclass(frozen=True, slots=True)
class Disks:
    """Where the nodes keep their data, and whether it is kept afterwards."""

    data_dir: Path | None = None  # None: a temporary directory
    keep: bool = False

    @contextlib.contextmanager
    def directory(self) -> Iterator[Path]:
        if self.data_dir is not None:
            self.data_dir.mkdir(parents=True, exist_ok=True)
        path = Path(tempfile.mkdtemp(prefix="rayraft-", dir=self.data_dir))
        try:
            yield path
        finally:
            if not self.keep:
                shutil.rmtree(path, ignore_errors=True)
                _delete_elsewhere(str(path))


def _delete_elsewhere(path: str) -> None:
    """Delete a directory on all other machines: a node that is down cannot say where it has lived."""
    nodes, here = ray.nodes() if ray.is_initialized() else [], os.uname().nodename
    others = {node["NodeManagerAddress"] for node in nodes if node["Alive"] and node["NodeManagerHostname"] != here}
    tasks = {address: task_at(Place("", address), shutil.rmtree, path, ignore_errors=True) for address in others}
    for address, error in gather(tasks, ELSEWHERE_SECONDS).items():
        if error is not None:
            logging.getLogger("rayraft").warning("%s may be left on %s: delete it there (%s)", path, address, error)


@contextlib.contextmanager
def store(disks: Disks, cls: type = KeyValue, **options: Any) -> Iterator[Handle]:
    """Start a new group with options of `start`. Shut it down at the end, and delete its data unless that is kept."""
    with disks.directory() as directory:
        name = f"bench-{secrets.token_hex(4)}"
        handle: Handle = start(cls, name=name, data_dir=directory, **{"allow_colocated": True, **options})
        try:
            yield handle
        finally:
            handle.cluster.shutdown()


def reports_of(handle: Handle) -> list[NodeReport]:
    """Return the reports of the nodes that answer."""
    return [report for report in handle.cluster.reports().values() if isinstance(report, NodeReport)]


def task_at(place: Place, function: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
    """Call ``function`` in a Ray task on one machine, and return the reference of its result."""
    # A Ray task must be a Python function, and built-in ones such as `os.kill` are not.
    return ray.remote(num_cpus=0, **place.options())(lambda: function(*arguments, **named)).remote()


def on_host_of(report: NodeReport, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call ``function`` on the machine of the node and return its result. On other machines it runs as a Ray task."""
    if report.host == os.uname().nodename:
        return function(*arguments)
    return ray.get(task_at(report.home, function, *arguments), timeout=ELSEWHERE_SECONDS)
