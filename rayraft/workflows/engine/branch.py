"""The branches of a workflow run, and the scope that says whether the current code is in a branch or in a step."""

import itertools
import sys
from bisect import bisect
from collections.abc import Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, ClassVar, Final

from rayraft.client.interception import WORKFLOW_SCOPE, Interceptor
from rayraft.client.waiting import WaitableFuture, WaitGenerator
from rayraft.coordination.workflow_scope import ThisStep
from rayraft.machine.coordination.runs import INTERNAL

if TYPE_CHECKING:
    from rayraft.workflows.effects.children import ChildResult
    from rayraft.workflows.effects.object_calls import CallRecorder
    from rayraft.workflows.engine.execution import RunExecution
    from rayraft.workflows.engine.remote_calls import CallInRun

THREAD_BRANCH_PREFIX: Final = "thread-"  # name prefix of a branch that is named after its first call
event_counter = itertools.count()  # orders events across the branches of a run


class Branch:
    """The sequential part of a run that one thread or asyncio task executes. It assigns the history keys.

    Decisions and child branches are numbered relative to the last step, so adding one does not renumber any step.
    """

    make_interceptor: ClassVar[type[CallRecorder]]  # set by the worker, since that class depends on this one
    make_call: ClassVar[type[CallInRun]]  # likewise

    def __init__(self, run: RunExecution, owner: object, parent: Branch | None = None, name: str = "") -> None:
        self.run, self.owner_thread_or_task, self.parent = run, owner, parent
        self.path: str = "" if parent is None else f"{parent.path}/{name}"
        self.is_task = False  # asyncio propagates cancellation to tasks
        self.is_cancelled = False  # the branch has seen the run's cancellation, or was created during cleanup
        # The task may clean up: the cancellation has reached it through asyncio, or a cleanup created it. Unlike
        # ``is_cancelled``, this may differ on replay, so it affects only calls that have no history entry.
        self.is_cleanup = False
        # True once the branch has seen a result that no earlier execution saw, so its next step is a first attempt.
        self.has_seen_new_result = False
        self.first_call_counts: dict[bytes, int] = {}  # the number of child branches named after each first call
        self.child_results: dict[int, ChildResult] = {}  # unread outcomes of other runs, by ``id`` of the `Flow`
        # When its latest ``handle.method.remote()`` call is answered, and when that call is recorded.
        self.last_sent_call: tuple[WaitableFuture, WaitableFuture] | None = None
        # The keys of the calls that it has handed to the background, by target. See `RunExecution.keep_order`.
        self.started_calls: dict[tuple[str, str], list[str]] = {}
        self.last_deadline: float | None = None  # the wall-clock deadline of its latest wait
        self.idle_at_version = -1  # see `RunExecution.on_idle`
        self._step_count = self._decision_count = self._children = 0
        self._event_numbers: list[int] = []
        self._event_log: list[str | Branch] = []
        if parent is not None:
            parent._log_event(self)

    @property
    def interceptor(self) -> Interceptor | None:
        """Records its calls to handles and primitives. See `rayraft.client.interception`."""
        if self.run.is_over and self.run.cancellation.has_returned and self.run.branches.started_threads.get(self):
            return None  # a daemon thread has outlived its run
        return self.make_interceptor(self) if self.run.history.rules.records_calls else None

    def start_remote(self, steps: WaitGenerator[Any], method: str) -> CallInRun:
        return self.make_call(self.run, steps, method)

    @property
    def upcoming_step_key(self) -> str:
        return f"{self.path}:{self._step_count + 1}"

    @property
    def position(self) -> tuple[int, int]:
        """The number of its steps, and of the branches that it has created since the last one."""
        return self._step_count, self._children

    @property
    def has_made_calls(self) -> bool:
        return bool(self._event_log)

    def lineage(self) -> Iterator[Branch]:
        """Yield this branch and its ancestors."""
        branch: Branch | None = self
        while branch is not None:
            yield branch
            branch = branch.parent

    def next_step_key(self) -> str:
        self._step_count += 1
        self._decision_count = self._children = 0
        return f"{self.path}:{self._step_count}"

    def next_decision_key(self) -> str:
        self._decision_count += 1
        return f"{INTERNAL}{self.path}:{self._step_count}.{self._decision_count}"

    def spawn_child_branch(self, *, is_task: bool, name: str = "") -> Branch:
        """Return the branch for a task or thread that this branch is creating. A named one takes no position."""
        if not name:
            self._children += 1
        child = Branch(self.run, None, self, name or f"{self._step_count}.{self._children}")
        child.is_task = is_task
        child.is_cancelled = self.is_cancelled
        child.has_seen_new_result = self.has_seen_new_result
        # A replay knows of the cancellation early, and must not take an earlier ``except`` block for its cleanup.
        cancellation = self.run.cancellation
        child.is_cleanup = cancellation.is_cleanup(self) and bool(cancellation.errors or not self.run.gate.unreplayed)
        return child

    def release_to_next_thread(self) -> Branch:
        """Detach this branch of the workflow from its thread so that another thread can continue it. Return it."""
        self.owner_thread_or_task = None
        return self

    def _log_event(self, event: str | Branch) -> None:
        if (error := sys.exc_info()[1]) is not None and error is not self.run.host.exception_being_handled:
            self.run.failures.record_unwinding(error, self)
        self._event_numbers.append(next(event_counter))
        self._event_log.append(event)

    def record_call_key(self, key: str) -> None:
        self._log_event(key)

    def record_cancellation_of(self, task: Branch) -> None:
        """Note that the task's later calls depend on what this branch has seen."""
        self._log_event(task)

    def dependent_keys_after(self, tick: int) -> Iterator[str]:
        """Yield the history keys of the calls that may depend on what this thread or task saw at event ``tick``.

        This includes the keys of its ancestors, and of the tasks and threads that they create or cancel after that.
        """
        scanned_from: dict[Branch, int] = {}
        for branch in self.lineage():
            pending = [(branch, tick)]
            for each, after in pending:  # the list grows during iteration
                start, end = bisect(each._event_numbers, after), scanned_from.get(each, len(each._event_log))
                scanned_from[each] = min(start, end)
                for at in range(start, end):
                    if isinstance(event := each._event_log[at], str):
                        yield event
                    else:
                        pending.append((event, each._event_numbers[at]))


CURRENT_WORKFLOW_SCOPE: ContextVar[Branch | ThisStep | None] = WORKFLOW_SCOPE


def current_run_name() -> str:
    """Return the name of the run whose function or step is calling, or "" outside a run."""
    scope = CURRENT_WORKFLOW_SCOPE.get()
    if isinstance(scope, Branch):
        return scope.run.name
    return "" if scope is None else scope.run
