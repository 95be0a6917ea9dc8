"""What one execution of a run has in progress: its branches, steps and children. None of this is stored."""

import threading
from asyncio import _get_running_loop as running_loop
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from rayraft.client.waiting import current_task_or_thread
from rayraft.util.locks import new_lock
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE, THREAD_BRANCH_PREFIX, Branch

if TYPE_CHECKING:
    from rayraft.workflows.engine.event_loop import ReplayLoop


class ActiveBranches:
    """The threads and event loops that execute the workflow function."""

    def __init__(self, root: Branch) -> None:
        self.root = root
        self.event_loops: dict[Any, ReplayLoop] = {}
        self.in_executors: dict[int, Branch] = {}  # the branches running in the loops' executors, by thread
        self.user_threads: dict[threading.Thread, list[Branch]] = {}  # with the branches that have started in each
        self.started_threads: dict[Branch, bool] = {}  # unfinished threads and pool jobs, and whether each is a daemon
        self.idle_at_version = -1  # that of the last branch to wait; see `RunExecution.on_idle`
        self._lock = new_lock()

    def find(self, scope: Branch) -> Branch | None:
        """Like `current`, but return None in a user's thread that has not made a call yet."""
        owner = current_task_or_thread()
        if scope.owner_thread_or_task is None and scope is self.root:
            scope.owner_thread_or_task = owner
        if scope.owner_thread_or_task == owner:
            return scope
        if (loop := self.event_loops.get(running_loop())) is not None:
            return loop.branch_of(owner)
        return self.in_executors.get(threading.get_ident()) if running_loop() is None else None

    def current(self, scope: Branch, first_call: Callable[[], bytes] = bytes) -> Branch:
        """Return the branch of the current task or thread, given the ``scope`` from its context."""
        if (branch := self.find(scope)) is not None:
            return branch
        # There is no record of where a user thread was created, so its branch is named after its first call.
        name, owner = first_call(), current_task_or_thread()
        with self._lock:
            count = scope.first_call_counts[name] = scope.first_call_counts.get(name, 0) + 1
            branch = Branch(scope.run, owner, scope, f"{THREAD_BRANCH_PREFIX}{name.hex()}.{count}")
        CURRENT_WORKFLOW_SCOPE.set(branch)
        self.user_threads.setdefault(threading.current_thread(), []).append(branch)
        return branch

    def busy_threads(self) -> list[Branch]:
        """Return the unfinished threads and pool jobs, except daemon threads that have made no call."""
        return [each for each, is_daemon in [*self.started_threads.items()] if not is_daemon or each.has_made_calls]

    def unfinished(self, *, threads_only: bool) -> list[Branch]:
        """Return the branches, other than the root, that may make further calls."""
        found = [each for thread, started in [*self.user_threads.items()] if thread.is_alive() for each in started]
        found += self.busy_threads()
        for loop in [*self.event_loops.values()]:
            found += *loop.jobs, *(() if threads_only else loop.task_branches)
        return found


class StepAttempt(NamedTuple):
    """The latest attempt of a step that has been retried."""

    call: str
    attempt: int
    error_text: str  # of the latest attempt that failed in this execution
    next_retry: float | None  # a wall-clock time, during a backoff


class ActiveSteps:
    """The steps that this execution has started, by history key."""

    def __init__(self) -> None:
        self.running: dict[str, tuple[str, float]] = {}  # the call and its start time
        self.retry_times: dict[str, float] = {}  # the wall-clock time of a failed step's next attempt
        self.attempts: dict[str, StepAttempt] = {}  # kept after the step ends
        self.unawaited: dict[Any, None] = {}  # an ordered set of `StepResult` futures, and of calls to wait for
        self.receiving: dict[Any, None] = {}  # the same for the calls that are withdrawn instead; see `CallInRun`


class ActiveChildren:
    """The other runs that this execution depends on."""

    def __init__(self) -> None:
        self.awaited: dict[str, str] = {}  # run names, by the key of the entry that holds their outcome
        self.held: set[str] | None = None  # see `Coordinator.held_children`; None until it is needed
