"""An actor that removes a run's groups and data from a Ray cluster that outlives the run.

A group's actors are detached, so Ray keeps them when the driver dies. The janitor is detached too. It watches an actor
that the driver owns, which Ray ends with the driver, even if the driver's whole machine is lost.
"""

import contextlib
import glob
import logging
import os
import pickle
import shutil
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import cloudpickle
import ray

from rayraft.ray.admin.actors import gather, result_of
from rayraft.ray.discovery.names import NAMESPACE
from rayraft.ray.machines.placement import HEAD_RESOURCE

log = logging.getLogger("rayraft")
JANITOR_TIMEOUT_SECONDS: Final = 60.0  # timeout for the janitor, and for a task on a machine that may be down
SWEEP_INTERVAL_SECONDS: Final = 1.0
MAX_SWEEPS: Final = 30


class ClusterJanitor:
    """The driver's side of the janitor. The actors start with the first chore, and end at `close`."""

    def __init__(self) -> None:
        self._lifeline: Any = None
        self._actor: Any = None

    def shut_down(self, name: str) -> None:
        """Kill the actors of the object ``name``, and delete Ray's records of it."""
        self._send("groups", name)

    def delete(self, pattern: str, parents: Sequence[str]) -> None:
        """Delete the trees that match a glob pattern on all machines, and empty ``parents`` on this one."""
        self._send("directories", (pattern, os.uname().nodename, parents))

    def call(self, function: Callable[[], object]) -> None:
        """Call ``function`` once the groups are gone."""
        self._send("calls", cloudpickle.dumps(function))  # the head may be unable to load it

    def _send(self, kind: str, chore: object) -> None:
        if self._actor is None:
            lifeline, janitor = _actor_classes()
            options = {"num_cpus": 0, "resources": {HEAD_RESOURCE: 0.001}, "scheduling_strategy": "DEFAULT"}
            self._lifeline = ray.remote(max_restarts=-1, max_task_retries=-1, **options)(lifeline).remote()
            self._actor = ray.remote(**options)(janitor).options(lifetime="detached").remote(self._lifeline)
        if (error := result_of(self._actor.add.remote(kind, chore), JANITOR_TIMEOUT_SECONDS)) is not None:
            log.warning("if this process is killed, the benchmark's groups and data will remain (%s)", error)

    def close(self) -> None:
        """Wait for the chores. They continue if the wait is interrupted."""
        if self._actor is not None and ray.is_initialized():
            ray.kill(self._lifeline)
            result_of(self._actor.wait.remote(), JANITOR_TIMEOUT_SECONDS)  # fails when the janitor removes itself


def delete_on_other_machines(pattern: str) -> None:
    """Delete the matching trees on all other machines, since a node that is down cannot report its location."""
    tasks = _deleter()([(pattern, "", ())], os.uname().nodename) if ray.is_initialized() else {}
    for address, error in gather(tasks, JANITOR_TIMEOUT_SECONDS).items():
        if isinstance(error, Exception):
            log.warning("%s may remain on %s; delete it manually (%s)", pattern, address, error)


# What runs in the cluster is defined locally, so it is pickled by value and runs on machines without rayraft.


def _deleter() -> Callable[..., dict[Any, Any]]:
    """Return a function that starts a deletion on each machine. Each task returns whether it found a tree."""

    def delete(directories: Sequence[tuple[str, str, Sequence[str]]]) -> bool:
        found = [path for pattern, _, _ in directories for path in glob.glob(pattern)]
        for path in found:
            shutil.rmtree(path, ignore_errors=True)
        parents = {each for _, host, patterns in directories if host == os.uname().nodename for each in patterns}
        for path in sorted((path for pattern in parents for path in glob.glob(pattern)), reverse=True):
            with contextlib.suppress(OSError):
                os.rmdir(path)
        return bool(found)

    def submit(directories: Sequence[Any], except_host: str = "") -> dict[Any, Any]:
        nodes = [node for node in ray.nodes() if node["Alive"] and node["NodeManagerHostname"] != except_host]
        task = ray.remote(num_cpus=0, max_retries=0, scheduling_strategy="DEFAULT")(delete)
        return {
            address: task.options(resources={f"node:{address}": 0.001}).remote(directories)
            for address in {node["NodeManagerAddress"] for node in nodes}
        }

    return submit


def _actor_classes() -> tuple[type, type]:
    submit_deletions = _deleter()

    class RayraftBenchLifeline:
        def wait(self) -> None:
            threading.Event().wait()

    class RayraftBenchJanitor:
        def __init__(self, lifeline: Any) -> None:
            self._chores: dict[str, list[Any]] = {"groups": [], "directories": [], "calls": []}
            threading.Thread(target=self._run, args=(lifeline, ray.get_runtime_context().current_actor)).start()

        def add(self, kind: str, chore: object) -> None:
            self._chores[kind].append(chore)

        def wait(self) -> None:
            threading.Event().wait()

        def _run(self, lifeline: Any, this_actor: Any) -> None:
            with contextlib.suppress(ray.exceptions.RayError):  # Ray retries the call until the actor is dead for good
                ray.get(lifeline.wait.remote())
            for _ in range(MAX_SWEEPS):  # until one finds nothing: a dying process can still create actors and files
                with contextlib.suppress(Exception):
                    if not self._kill_groups() and not self._delete_directories():
                        break
                time.sleep(SWEEP_INTERVAL_SECONDS)
            for function in self._chores["calls"]:
                with contextlib.suppress(Exception):
                    pickle.loads(function)()
            with contextlib.suppress(Exception):
                from rayraft.ray.discovery.registry import forget_records

                for name in self._chores["groups"]:
                    forget_records(name)
            ray.kill(this_actor)

        def _kill_groups(self) -> bool:
            prefixes = tuple(name + separator for name in self._chores["groups"] for separator in ":#")
            actors = ray.util.list_named_actors(all_namespaces=True)
            names = [each["name"] for each in actors if each["namespace"] == NAMESPACE]
            names = [name for name in names if name.startswith(prefixes)]
            for name in sorted(names, key=lambda name: not name.endswith(":supervisor")):  # it would restart the others
                with contextlib.suppress(ValueError):
                    ray.kill(ray.get_actor(name, namespace=NAMESPACE))
            return bool(names)

        def _delete_directories(self) -> bool:
            if not (directories := self._chores["directories"]):
                return False
            tasks = [*submit_deletions(directories).values()]
            return any(ray.get(ray.wait(tasks, num_returns=len(tasks), timeout=JANITOR_TIMEOUT_SECONDS)[0]))

    return RayraftBenchLifeline, RayraftBenchJanitor
