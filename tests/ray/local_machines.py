"""Several Ray nodes on this machine, in a process of their own, because the tests' process has its own Ray cluster."""

import contextlib
import logging
import multiprocessing
import os
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import pytest

from rayraft.ray.machines.placement import MACHINE_LABEL

ALONE_SECONDS = 840.0  # just under the timeout of pytest


def alone(test: Callable[[Path], None], path: Path) -> None:
    """Run ``test`` in a new process. What it raises is a failure here."""
    context = multiprocessing.get_context("spawn")
    here, there = context.Pipe()
    process = context.Process(target=_run, args=(test, path, there))
    process.start()
    there.close()
    try:
        outcome = here.recv() if here.poll(ALONE_SECONDS) else f"no end within {ALONE_SECONDS} s"
    except EOFError:
        outcome = "the process ended without a word"
    process.join(30.0)
    if process.is_alive():
        process.kill()
    if outcome:
        pytest.fail(outcome)


def _run(test: Callable[[Path], None], path: Path, outcome: Connection) -> None:
    try:
        test(path)
        outcome.send("")
    except BaseException:
        outcome.send(traceback.format_exc())


def retry_startup(begin: Callable[[], Any]) -> Any:
    """Try again if a node does not start within Ray's 30 s, as may happen on a busy machine."""
    for _ in range(4):
        try:
            return begin()
        except Exception as error:
            if "timed out during startup" not in str(error):
                raise
    return begin()


class Machines:
    """Machines m0, m1, … by their labels. The head runs on m0, which therefore stays."""

    def __init__(self) -> None:
        from ray.cluster_utils import Cluster

        head = {"num_cpus": 1, "include_dashboard": False, "labels": {MACHINE_LABEL: "m0"}}
        self._cluster = retry_startup(lambda: Cluster(initialize_head=True, head_node_args=head))
        self._nodes: dict[str, Any] = {}

    @property
    def address(self) -> str:
        return str(self._cluster.address)

    def add(self, name: str, **options: Any) -> None:
        options = {"num_cpus": 1, "labels": {MACHINE_LABEL: name}, **options}
        self._nodes[name] = retry_startup(lambda: self._cluster.add_node(**options))

    def lose(self, name: str) -> None:
        """Stop a machine as a power loss does."""
        self._cluster.remove_node(self._nodes.pop(name), allow_graceful=False)

    def drain(self, name: str) -> None:
        """Tell Ray that a machine will be taken away, as a spot machine does that has its notice."""
        command = [Path(sys.executable).with_name("ray"), "drain-node", "--address", self.address]
        command += ["--node-id", self._nodes[name].node_id]
        command += ["--reason", "DRAIN_NODE_REASON_PREEMPTION", "--reason-message", "taken away"]
        command += ["--deadline-remaining-seconds", "600"]
        subprocess.run(command, check=True, capture_output=True, env={**os.environ, "RAY_ADDRESS": self.address})

    def end(self) -> None:
        self._cluster.shutdown()


@contextlib.contextmanager
def machines(count: int) -> Iterator[Machines]:
    import ray

    found = Machines()
    try:
        # Connect while there is only m0, so that this process belongs to it.
        ray.init(address=found.address, log_to_driver=False, logging_level=logging.CRITICAL)
        for number in range(1, count):
            found.add(f"m{number}")
        yield found
    finally:
        ray.shutdown()
        found.end()
