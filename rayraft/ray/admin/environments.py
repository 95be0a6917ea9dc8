"""Creates actors in the correct runtime environment.

An actor inherits the environment and job of the process that creates it, and Ray offers no way to drop inherited
settings. A group's new actors are therefore created by one of its existing actors.
"""

import logging
import os
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import ray
from ray.runtime_env import RuntimeEnv

from rayraft.errors import BadConfiguration, NoQuorum
from rayraft.ray.actor_options import merged_runtime_env
from rayraft.ray.admin.actors import (
    DETACHED_OPTIONS,
    NameTaken,
    actor_running_node,
    error_message,
    is_name_taken,
    replace_actor,
    result_of,
    with_current_protocol,
)
from rayraft.ray.admin.deadlines import independent_deadline, seconds_left
from rayraft.ray.admin.group import GroupActors
from rayraft.ray.discovery.names import NodeKey
from rayraft.ray.machines.machine_tasks import submit_on_machine
from rayraft.ray.machines.placement import Place
from rayraft.ray.spec import NodeSpec
from rayraft.ray.startup.initial_class import open_initial_class
from rayraft.ray.wire import OLDEST_PROTOCOL, PROTOCOL_VERSION, check_version

PLUGINS_VARIABLE = "RAY_RUNTIME_ENV_PLUGINS"  # names the plugins that add keys to a runtime environment
log = logging.getLogger("rayraft")
READY_TIMEOUT_SECONDS = 5.0  # timeout for any of a group's actors to respond
CREATE_TIMEOUT_SECONDS = 30.0


def in_group_environment[T](cluster: GroupActors, create: Callable[..., T], *arguments: Any, without: Any = None) -> T:
    """Call ``create`` in one of the group's actors other than ``without``, or locally as a fallback. Raises
    NameTaken.
    """
    actors = [*node_actors(cluster), cluster._find_supervisor()]
    try:
        return call_in_any_actor([actor for actor in actors if actor not in (None, without)], create, *arguments)
    except NoQuorum as error:
        level = logging.WARNING if isinstance(error.__cause__, TimeoutError) else logging.DEBUG
        log.log(level, "%r: %s, so its new actor inherits this process's runtime environment", cluster.name, error)
        return create(*arguments)


def call_in_any_actor[T](actors: Iterable[Any], function: Callable[..., T], *arguments: Any) -> T:
    """Call ``function`` in the first of ``actors`` to respond. Raises NameTaken, or NoQuorum for other failures."""
    probes = {actor.__ray_ready__.remote(): actor for actor in actors}
    waiting = list(probes)
    while waiting:
        ready, waiting = ray.wait(waiting, timeout=seconds_left(READY_TIMEOUT_SECONDS))
        if not ready:
            raise NoQuorum("none of the group's actors responded in time") from TimeoutError()
        if isinstance(result_of(ready[0], READY_TIMEOUT_SECONDS), Exception):
            continue
        result = result_of(probes[ready[0]].__ray_call__.remote(lambda _: function(*arguments)), CREATE_TIMEOUT_SECONDS)
        if not isinstance(result, Exception):
            return result  # type: ignore[no-any-return]
        if is_name_taken(getattr(result, "cause", result)):
            raise NameTaken(error_message(result))
        raise NoQuorum(f"{function.__name__} failed in an actor of the group: {error_message(result)}") from result
    raise NoQuorum("none of the group's actors responded")


class Launcher:
    """A temporary actor in a group's environment, which replaces the group's node actors in a rolling restart.

    Those cannot do it themselves: they run the code from before the restart, and the only node of a group has no other.
    """

    def __init__(self, cluster: GroupActors) -> None:
        self._cluster = cluster
        self._actor: Any = None

    def start(self, home: Place) -> None:
        """Start the actor on the machine ``home``, and wait until it has imported rayraft. Raises NoQuorum."""
        cluster = self._cluster
        options = DETACHED_OPTIONS | home.options() | {"num_cpus": 0, "max_restarts": 0}
        lifetime = min(seconds_left() + CREATE_TIMEOUT_SECONDS, threading.TIMEOUT_MAX)

        # Both are local, and so pickled by value, because the group's actors may run the previous release.
        class RayraftLauncher:
            def __init__(self) -> None:
                itself = ray.get_runtime_context().current_actor
                expiry = threading.Timer(lifetime, ray.kill, [itself])  # in case the caller is killed
                expiry.daemon = True
                expiry.start()

        def create_launcher() -> Any:
            launcher_class: Any = ray.remote(RayraftLauncher)
            return launcher_class.options(**options).remote()

        self._actor = call_in_any_actor(node_actors(cluster), create_launcher)
        name, newest, oldest = cluster.name, PROTOCOL_VERSION, OLDEST_PROTOCOL
        result = result_of(self._actor.__ray_call__.remote(lambda _: check_version(name, newest, oldest)))
        if isinstance(result, Exception):
            raise NoQuorum(
                f"no node of {name!r} was restarted, because a new process cannot run on machine {home}: "
                f"{error_message(result)}"
            )

    @property
    def is_started(self) -> bool:
        return self._actor is not None

    def recreate(self, old: Any, specs: Sequence[NodeSpec]) -> dict[NodeKey, Any]:
        """Replace the actor ``old`` with one for ``specs``. Raises NameTaken or NoQuorum."""
        return call_in_any_actor([self._actor], replace_actor, old, specs)

    @independent_deadline()
    def close(self) -> None:
        if self._actor is not None:
            # After Ctrl-C, it may have killed an actor and not yet created the new one.
            result_of(self._actor.__ray_ready__.remote(), READY_TIMEOUT_SECONDS)
            ray.kill(self._actor)


def node_actors(cluster: GroupActors) -> list[Any]:
    return [actor_running_node(cluster.actor(node)) for node in cluster.nodes]


def checked_runtime_env(given: object) -> dict[str, Any]:
    """Validate ``given`` as a runtime environment and return it as a dict. Raises BadConfiguration."""
    if not isinstance(given, Mapping):
        raise BadConfiguration(
            f"runtime_env must be a dictionary as for ray.init, not {type(given).__name__}: "
            '{"pip": ["numpy"]}, or {} for the environment of this job'
        )
    try:
        unknown = [key for key, _ in RuntimeEnv(**given).plugins()]
    except (ValueError, TypeError) as error:
        raise BadConfiguration(f"Ray rejected this runtime_env: {error}") from error
    if unknown and not os.environ.get(PLUGINS_VARIABLE):
        known = sorted(key for key in RuntimeEnv.known_fields if not key.startswith("_"))
        raise BadConfiguration(
            f"Ray would ignore {', '.join(map(repr, unknown))} in this runtime_env. Its top-level keys can be "
            f"{', '.join(known)}. For the key of a plugin, set {PLUGINS_VARIABLE} in this process too"
        )
    return dict(given)


class NewEnvironment:
    """The caller's runtime environment, updated with ``runtime_env`` as for any Ray task."""

    def __init__(self, runtime_env: Mapping[str, Any]) -> None:
        self._runtime_env = checked_runtime_env(runtime_env)

    def check(self, spec: NodeSpec) -> None:
        """Install the environment on a node's machine, and raise BadConfiguration unless the node can run in it."""
        self.call(spec, _check_runs, with_current_protocol(spec))

    def recreate(self, old: Any, specs: Sequence[NodeSpec]) -> dict[NodeKey, Any]:
        """Replace the actor ``old`` with one for ``specs`` in this environment."""
        return self.call(specs[0], replace_actor, old, specs)

    def call[T](self, spec: NodeSpec, function: Callable[..., T], *arguments: Any) -> T:
        """Call ``function`` in this environment, on the machine named by ``spec``. Raises BadConfiguration."""
        try:
            reference = submit_on_machine(
                spec.home,
                lambda function, *arguments: function(*arguments),
                function,
                *arguments,
                runtime_env=merged_runtime_env(self._runtime_env, spec.actor_options.get("runtime_env", {})),
            )
        except (ValueError, TypeError) as error:
            raise BadConfiguration(
                f"Ray rejected this runtime_env: {error} To upload a local working_dir or py_modules, pass them to "
                f"ray.init(runtime_env=...) and pass runtime_env={{}} here"
            ) from error
        result = result_of(reference)
        if type(result) is TimeoutError:  # canceling a task that is about to complete can crash Ray Core
            ray.cancel(reference, force=True)
        if isinstance(result, Exception):
            raise BadConfiguration(
                f"node {spec.node_id} of {spec.group!r} cannot run in the new runtime_env on machine {spec.home}, so "
                f"no more nodes will be restarted: {error_message(result)}"
            )
        return result  # type: ignore[no-any-return]


def _check_runs(spec: NodeSpec) -> None:
    check_version(spec.group, spec.protocol, spec.oldest_protocol)
    if not spec.keep_class:  # an upgraded group may not need its initial class's dependencies
        open_initial_class(spec.machine)
