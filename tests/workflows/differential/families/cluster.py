"""A sandbox whose workers can be frozen at any point, so that an operator can act exactly there."""

import itertools
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import rayraft
from rayraft.machine.coordination.runs import RUNS, Run
from rayraft.testing import Sandbox
from rayraft.testing.node import replica_execution_context
from rayraft.workflows.engine.execution import RunExecution
from rayraft.workflows.engine.runtime import workflow_runtime

WAIT_TIMEOUT = 60.0  # seconds without any progress after which a case counts as stuck
REPLY_TIMEOUT = 600.0
MAX_POINTS = 5000  # a case has a few hundred
POLL_SECONDS = 0.002
SHORTEST_SLEEP = 600  # a run that resumes sooner than this is not at rest
_numbers = itertools.count()


class Network:
    """The workers' connection to the node. Each command, each reply and each step is a point.

    1. From a point in ``stops`` until `release`, no command, reply or step of a worker proceeds.
    """

    def __init__(self, node: Any, on_commit: Callable[[], None]) -> None:
        self._node, self._on_commit = node, on_commit
        self._lock = threading.RLock()
        self._held: deque[Callable[[], None]] | None = None
        self._notifications: list[Callable[[], None]] | None = None
        self.points = 0
        self.stops: list[int] = []  # in order
        self.frozen = threading.Event()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node, name)

    def submit(self, node: int, request: bytes, done: Callable[..., None]) -> None:
        def reply(*response: Any) -> None:
            self._on_commit()
            if not self._holds(send := partial(done, *response)):
                send()

        with self._lock:  # a command is either held, or ahead of all commands of the operator
            if not self._holds(send := partial(self._node.submit, node, request, reply)):
                send()

    def submit_traced(self, node: int, request: bytes, done: Callable[..., None], on_steps: Any) -> None:
        self.submit(node, request, done)

    def poll(self, node: int, poll: bytes, done: Callable[..., None]) -> None:
        def notify(*response: Any) -> None:
            with self._lock:
                if self._notifications is not None:
                    self._notifications.append(partial(done, *response))
                    return
            done(*response)

        self._node.poll(node, poll, notify)

    def pass_point(self) -> None:
        if self._holds((released := threading.Event()).set):
            released.wait()

    def _holds(self, action: Callable[[], None]) -> bool:
        with self._lock:
            self.points += 1
            if self._held is None and self.stops and self.stops[0] <= self.points:
                self._held = deque()
                self.frozen.set()
            if self._held is not None:
                self._held.append(action)
            return self._held is not None

    def release(self) -> None:
        self.frozen.clear()
        while True:
            with self._lock:
                if not self._held:
                    self._held = None
                    return
                action = self._held.popleft()
            action()

    def delay_notifications(self) -> None:
        """Let the workers learn of a cancellation only from the replies to their own commands."""
        with self._lock:
            self._notifications = self._notifications or []

    def deliver_notifications(self) -> None:
        with self._lock:
            delayed, self._notifications = self._notifications or [], None
        for action in delayed:
            action()


def _wakes_before(run: Run, clock: float) -> bool:
    return run.until is not None and run.until < clock


class Cluster:
    def __init__(self, on_commit: Callable[[dict[str, Run]], None]) -> None:
        self._sandbox, self._on_commit = Sandbox(), on_commit
        name = f"coord{next(_numbers)}"
        self.operator: Any = self._sandbox.start(rayraft.Coordinator, name=name, timeout=REPLY_TIMEOUT)
        self._group = self.operator._group
        self._node = self._group.node
        self._group.node = self.network = Network(self._node, lambda: on_commit(self._runs()))
        self.coordinator = self._group.connect(REPLY_TIMEOUT)
        self._actions: list[Callable[[], Any]] = []
        self._programs: list[threading.Thread] = []

    def close(self) -> None:
        self.network.stops = []
        self.network.release()
        self.network.deliver_notifications()
        self._sandbox.close()

    def _object(self) -> Any:
        return self._node._replica.machine.machine._object

    def _runs(self) -> dict[str, Run]:
        return getattr(self._object()._places.get(RUNS), "runs", {})

    def runs(self) -> dict[str, Run]:
        """Return the stored runs, after checking the coordinator's invariants."""
        with replica_execution_context():
            self._object().check()
            self._on_commit(self._runs())
            return {**self._runs()}

    def suspended(self) -> dict[str, Run]:
        with replica_execution_context():
            return {name: run for name, run in self._runs().items() if name in self._object()._places[RUNS].resting}

    def executions(self) -> list[RunExecution]:
        return [run for run in [*workflow_runtime.runs] if run.backend is self._group.run_host]

    def pass_time(self, seconds: float) -> None:
        with replica_execution_context():
            self._sandbox._clock.skipped_seconds += seconds
            self._node.advance_log_time()

    def restart(self) -> None:
        self._group.restart()

    def run_program(self, program: Callable[[], Any]) -> None:
        self._programs.append(thread := threading.Thread(target=program, daemon=True))
        thread.start()

    def at_point(self, point: int, action: Callable[[], Any]) -> None:
        """Call ``action`` during `settle`, with the workers frozen at this point."""
        at = sum(stop <= point for stop in self.network.stops)
        self.network.stops.insert(at, point)
        self._actions.insert(at, action)

    def settle(self) -> None:
        """Return once every run is finished or suspended."""
        network, points, idle_polls = self.network, -1, 0
        while True:
            if network.frozen.wait(POLL_SECONDS):
                self.operator.withdraw("nobody#0")  # a barrier behind the commands that were under way
                self.pass_time(1)  # a run that was suspended with work to do resumes through a timer
                network.stops.pop(0)
                self._actions.pop(0)()
                network.release()
            elif network.points != points:
                points, idle_polls = network.points, 0
                assert points < MAX_POINTS, "no run is executed again and again"
            else:
                network.deliver_notifications()
                if self._is_at_rest() and network.points == points and not network.frozen.is_set():
                    return
                self._correct_clock()
                idle_polls += 1  # unlike a clock, this stands still while the process is stalled
                assert idle_polls * POLL_SECONDS < WAIT_TIMEOUT, "a run that only waits is suspended, and none hangs"

    def _correct_clock(self) -> None:
        """Undo the effect of a command that was held while time passed, as the next request of a Ray worker does."""
        with replica_execution_context():
            is_behind = getattr(self._object()._places.get(RUNS), "ahead", 0.0) < -SHORTEST_SLEEP
        if is_behind:
            self.operator.report_clock(self._sandbox.now())

    def _is_at_rest(self) -> bool:
        with replica_execution_context():
            flows = self._object()._places.get(RUNS)
            if flows is not None:
                soon = self._sandbox.now() + SHORTEST_SLEEP
                if flows.taken or flows.line or any(_wakes_before(flows.runs[name], soon) for name in flows.resting):
                    return False
            return not self.executions() and not any(thread.is_alive() for thread in self._programs)
