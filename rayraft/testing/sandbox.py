"""`rayraft.testing.Sandbox`: replicated objects that run in the test process."""

import importlib
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from math import inf
from typing import TYPE_CHECKING, Any, cast, overload

from rayraft.client.config import ClientConfig, check_timeout
from rayraft.client.handle import DEFAULT_TIMEOUT_S, check_handle_class
from rayraft.errors import BadCall, BadConfiguration, ClientClosed, GroupExists, NoSuchGroup
from rayraft.formats.api_names import CURRENT_ARGUMENT_NAMES
from rayraft.machine.ambient.sources import TIME_MACHINE_MODULE, temporary_redirects
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.code.remedies import refusing_with_arguments
from rayraft.machine.user_class import unwrap_user_class
from rayraft.ray.constructor_arguments import resolve_references
from rayraft.ray.typed import ClassOf
from rayraft.sharding.layout import check_group_name
from rayraft.testing.blueprint import Blueprint
from rayraft.testing.clock import SandboxClock
from rayraft.testing.group import SANDBOX_CLOSED_MESSAGE, LocalGroup
from rayraft.testing.idle import BusyRun
from rayraft.testing.node import replica_execution_context
from rayraft.util.parameters import CLOCK_ADVANCE, Duration, normalize_arguments, to_seconds

if TYPE_CHECKING:
    from rayraft.ray import typed_handles

# The total that the clock can advance; below `rayraft.testing.node.SESSION_LIFETIME_SECONDS`.
MAX_CLOCK_ADVANCE_YEARS = 25
RUNNING_STEP_WAIT_SECONDS = 5.0  # how long `advance` waits for a running step
# Delays are rounded up to whole milliseconds of log time, so `advance` also runs timers due this much later.
TIMER_ROUNDING_SECONDS = 0.002
# Runs count as idle after this many consecutive idle polls, because their threads keep running during a poll.
IDLE_POLLS, POLL_SECONDS = 3, 0.002
# The other parameters of `rayraft.start`, whose module imports Ray.
DEPLOYMENT_OPTIONS = frozenset(
    {"nodes", "witnesses", "data_dir", "placement", "allow_colocated", "allow_ephemeral", "allow_changed_args"}
    | {"supervise", "settings", "start_timeout", "upgrade", "create", "archive", "takeover", "ray_actor_options"}
)


class Sandbox:
    """Runs replicated objects in this process, without Ray or a disk.

    ```python
    with rayraft.testing.Sandbox() as sandbox:
        kv = sandbox.start(rayraft.KeyValue)
        kv.put("session", "ann", ttl=3600)
        sandbox.advance(hours=1)
    ```

    Each object is a group with one real replica, and uses the same handles and serialization as a deployed group.
    """

    def __init__(self) -> None:
        self._clock = SandboxClock()
        self._groups: dict[str, LocalGroup] = {}
        self._is_closed = False
        with suppress(ImportError):  # the redirects must know it, even if the test imports it later
            importlib.import_module(TIME_MACHINE_MODULE)
        self._closing = ExitStack()
        self._closing.enter_context(temporary_redirects())

    @normalize_arguments
    def start[Instance](
        self,
        machine: ClassOf[Instance],
        *,
        name: str | None = None,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        timeout: Duration = DEFAULT_TIMEOUT_S,
        verify: bool = True,
        **deployment: Any,
    ) -> Instance:
        """Start an object, or connect to it if it is running, and return a handle, like `rayraft.start`.

        Args:
            machine: Your class.
            name: The group name. Defaults to the class name.
            args: Arguments for ``__init__``.
            kwargs: Keyword arguments for ``__init__``.
            timeout: The timeout for calls through the handle, in real time.
            verify: Whether `restart` and `close` replay the log on a second object and compare the two.
            deployment: Other arguments of `rayraft.start`, such as ``nodes`` and ``data_dir``. They are ignored, except
                for ``allow_changed_args``, ``upgrade=True``, and ``shards``, which is rejected.
        """
        self._check_open()
        _check_deployment(deployment)
        check_timeout(timeout := to_seconds(timeout))
        marked_methods(cls := unwrap_user_class(machine))
        check_group_name(name := cls.__name__ if name is None else name)
        args, kwargs = resolve_references(args, kwargs)
        if (group := self._groups.get(name)) is None:
            blueprint = Blueprint(cls, args, kwargs)
            group = self._groups[name] = LocalGroup(name, blueprint, self._clock, verify=verify)
        elif not deployment.get("upgrade") and (difference := group.blueprint.difference_from(cls)):
            raise GroupExists(f"{name!r} already runs {difference}: use a different name, or pass upgrade=True")
        elif (args or kwargs) and not deployment.get("allow_changed_args"):
            group.blueprint.check_arguments(name, cls, args, kwargs)
        if group.blueprint.cls is not cls and deployment.get("upgrade"):
            with refusing_with_arguments(cls, args, kwargs):
                group.upgrade(cls, timeout)
        return cast("Instance", group.connect(timeout, getattr(deployment.get("settings"), "client", None)))

    @overload
    def connect(
        self, name: str, *, timeout: Duration = ..., config: ClientConfig | None = ...
    ) -> typed_handles.Handle: ...
    @overload
    def connect[Instance](
        self,
        name: str,
        machine: ClassOf[Instance],
        *,
        timeout: Duration = ...,
        config: ClientConfig | None = ...,
    ) -> Instance: ...
    @normalize_arguments
    def connect(
        self,
        name: str,
        machine: Any = None,
        *,
        timeout: Duration = DEFAULT_TIMEOUT_S,
        config: ClientConfig | None = None,
    ) -> Any:
        """Return a new handle for an object in this sandbox, like `rayraft.connect`. Raises NoSuchGroup."""
        check_timeout(timeout := to_seconds(timeout))
        cls = None if machine is None else unwrap_user_class(machine)
        return check_handle_class(cls, self._group(name).connect(timeout, config))

    def restart(self, name: str | None = None) -> None:
        """Restart one object's node, or all nodes, from a snapshot. Handles, locks and watches keep working.

        Raises StateDiverged if replaying the log or restoring the snapshot produces a different state, or if an earlier
        call behaves differently on a restored object. `close` then checks the later calls. Raises BadConfiguration
        if the state cannot be pickled.
        """
        self._check_open()
        for group in [*self._groups.values()] if name is None else [self._group(name)]:
            group.restart()

    def now(self) -> float:
        """Return the sandbox's wall-clock time: `time.time()` plus the time skipped by `advance`."""
        return self._clock.now()

    def advance(self, seconds: Duration = 0, *, minutes: float = 0, hours: float = 0, days: float = 0) -> None:
        """Advance the clock of all objects and workflows, and return once everything due has run.

        The clock stops at every timer along the way, so a periodic timer fires as often as it would in real time.
        Before each jump, workflows run until they are waiting for a timer or a message. If a step takes longer than 5
        s, the clock advances anyway.
        """
        self._check_open()
        left = self._total_seconds(seconds, minutes, hours, days)
        stuck: set[BusyRun] = set()
        while True:
            due = self._wait_until_idle(stuck)
            with replica_execution_context():
                jump = max(0.0, min(due, self._next_timer_time()) - self.now())
                if jump > max(0.0, left + TIMER_ROUNDING_SECONDS):
                    if left <= 0:
                        return
                    jump = left
                self._clock.skipped_seconds += jump
                left -= jump
                for group in self._running_groups():
                    group.node.advance_log_time()

    def _running_groups(self) -> list[LocalGroup]:
        return [group for group in self._groups.values() if group.node.shutdown_error is None]

    def _next_timer_time(self) -> float:
        """Return the wall-clock time of the next timer in any object or run."""
        with replica_execution_context():
            waits = [
                part.seconds_until_next_timer()
                for group in self._running_groups()
                for part in (group.node, group.run_host)
            ]
            return self.now() + min(waits, default=inf)

    def _total_seconds(self, seconds: Duration, minutes: float, hours: float, days: float) -> float:
        parts = [CLOCK_ADVANCE.check("the argument of advance", part) for part in (seconds, minutes, hours, days)]
        span = parts[0] + 60 * (minutes + 60 * (hours + 24 * days))
        if self._clock.skipped_seconds + span > MAX_CLOCK_ADVANCE_YEARS * 365.25 * 86400:
            raise BadCall(
                f"the clock can advance by {MAX_CLOCK_ADVANCE_YEARS} years in total, and another {span:g} s would "
                "exceed that"
            )
        return span

    def _wait_until_idle(self, stuck: set[BusyRun]) -> float:
        """Wait until every workflow is blocked on the clock or the test. Return the time of the next timer.

        That time is read before the final poll, so a timer that fires afterwards is not skipped. ``stuck`` collects the
        runs that were busy at a timeout, so a blocked step is waited for only once.
        """
        deadline, quiet, before = time.monotonic() + RUNNING_STEP_WAIT_SECONDS, 0, None
        while True:
            due = self._next_timer_time()
            with replica_execution_context():
                polls = [
                    group.run_host.poll(group.node.instance, flows)
                    for group in self._running_groups()
                    if (flows := group.node.workflows()) is not None
                ]
            busy, progress = {run for runs, _ in polls for run in runs}, [counters for _, counters in polls]
            quiet, before = quiet + 1 if busy <= stuck and progress == before else 0, progress
            if quiet == IDLE_POLLS or not any(progress):
                return due
            if time.monotonic() > deadline:
                stuck |= busy
                return due
            time.sleep(POLL_SECONDS)

    def close(self) -> None:
        """Stop all objects and discard their data. Raises StateDiverged if replaying a log gives a different state."""
        groups, self._groups, self._is_closed = self._groups, {}, True
        with self._closing as closing:  # close every group, even if one raises
            for group in groups.values():
                closing.callback(group.close)

    def __enter__(self) -> Sandbox:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _check_open(self) -> None:
        if self._is_closed:
            raise ClientClosed(SANDBOX_CLOSED_MESSAGE)

    def _group(self, name: str) -> LocalGroup:
        self._check_open()
        if name not in self._groups:
            available = ", ".join(map(repr, self._groups)) or "none"
            raise NoSuchGroup(f"this sandbox has no group {name!r} (it has: {available}): call sandbox.start first")
        return self._groups[name]


def _check_deployment(options: dict[str, Any]) -> None:
    if options.pop("shards", None) is not None:
        raise BadConfiguration("a sandbox runs each object as a single group: omit shards, or test with rayraft.start")
    names = {CURRENT_ARGUMENT_NAMES.get(name, name) for name in options}
    if unknown := sorted(names - DEPLOYMENT_OPTIONS):
        raise BadConfiguration(f"start has no argument {unknown[0]!r}: pass arguments for __init__ in args or kwargs")
