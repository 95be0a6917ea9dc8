"""A deterministic asyncio event loop for workflows: tasks, timeouts and races replay as they happened.

The workflow's own callbacks already run in a fixed order. Only the completion times of steps, timers and threads vary,
so each completion becomes a history entry. Whenever the workflow is idle, the loop delivers the one entry with the
lowest sequence number.
"""

import asyncio
import contextvars
import heapq
import itertools
import math
import signal
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from rayraft.client.interception import register_trampoline
from rayraft.coordination.workflow_scope import RunCancelled, StopExecution
from rayraft.machine.coordination.runs import CANCELLATION
from rayraft.util.locks import new_lock
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE, Branch
from rayraft.workflows.engine.failures import DEADLINE_SUFFIX
from rayraft.workflows.engine.frames import REPLAYED_WAIT_MODULES, STEP_WAITS
from rayraft.workflows.engine.history import HistoryEntry
from rayraft.workflows.engine.replay_gate import POLL_SECONDS
from rayraft.workflows.engine.runtime import workflow_runtime
from rayraft.workflows.engine.suspension import Suspension
from rayraft.workflows.engine.watched_task import WatchedTask

if TYPE_CHECKING:
    from rayraft.workflows.engine.execution import RunExecution

MAX_BUSY_ITERATIONS: Final = 200  # iterations after which a function that polls with sleep(0) counts as idle
LONG_SLEEP_SECONDS: Final = 1.0  # a shorter ``asyncio.sleep`` never suspends the run
_AFTER_ALL_ENTRIES: Final = sys.maxsize  # the sequence number of new work
_SLEEP: Final = "asyncio.tasks", "sleep"
_ANYIO_DEADLINE_CHECK: Final = "anyio._backends._asyncio", "_timeout"
_TASK_WAIT_FUNCTIONS: Final = frozenset({"_wait", "wait_for", "_cancel_and_wait", "__aexit__"})

register_trampoline(__name__)  # the loop calls the workflow's callbacks, and the functions that it hands to threads


class _Waiter(NamedTuple):
    deliver: Callable[[], Any]
    is_obsolete: Callable[[], bool]
    is_ready: Callable[[], bool] = lambda: True


class _DeliverableWaiter(NamedTuple):
    """A waiter whose entry is in the history. These sort in the order of delivery."""

    seq: int
    tiebreaker: int
    waiter: _Waiter


class _Task(WatchedTask):
    """Hashes by its creation order, so that the sets which asyncio returns have the same order on replay."""

    def __init__(self, number: int, *args: Any, **kwargs: Any) -> None:
        self._number = number
        super().__init__(*args, **kwargs)

    def __hash__(self) -> int:
        return self._number

    def cancel(self, msg: Any = None) -> bool:
        loop: Any = self.get_loop()
        if loop.is_propagating_cancellation and self.is_pending():
            if self in loop.tasks_cancelled_at_call:  # a second cancellation would interrupt its cleanup
                return True
            loop.branch_of(self).is_cleanup = True
        if self.is_pending():
            loop.branch_of(asyncio.current_task(loop)).record_cancellation_of(loop.branch_of(self))
        return super().cancel(msg)


class _Timer(asyncio.TimerHandle):
    on_cancel: Callable[[], None]

    def cancel(self) -> None:
        if not self.cancelled():
            self.on_cancel()
        super().cancel()


class ReplayLoop(asyncio.SelectorEventLoop):
    """An event loop for the tasks of one run.

    1. A task or thread is named after where it was created.
    2. An entry is delivered only when no workflow callback is ready and all earlier entries are settled.
    3. No new work starts while the history has more to replay, because a later entry may cancel that work.
    4. The run's cancellation reaches the main task before any other task. Until then, nothing new starts or is recorded
       except cleanup, so even a busy loop runs out of entries to deliver.
    """

    def __init__(self, branch: Branch) -> None:
        self._branch, self._run = branch, branch.run
        self._internal_context = contextvars.Context()  # for callbacks that do not belong to the workflow
        self._branches: dict[Any, Branch] = {}  # the branches of unfinished tasks
        self._main_task: asyncio.Task[Any] | None = None
        self._precreated_tasks: dict[Any, asyncio.Task[Any]] = {}  # tasks created ahead of their create_task call
        self._task_numbers, self._tiebreakers = itertools.count(), itertools.count()
        self._waiters_by_key: dict[str, list[_Waiter]] = {}
        self._keys_by_future: dict[asyncio.Future[Any], str] = {}
        self._deliverable_waiters: list[_DeliverableWaiter] = []  # a heap
        self._newly_committed_entries: deque[HistoryEntry] = deque()
        self._after_replay_callbacks: deque[tuple[Callable[[], None], str]] = deque()  # with the key of each step
        self._after_delivery_callbacks: deque[Callable[[], None]] = deque()
        self._busy = self._is_delivery_scheduled = self._is_aborted = False
        self._busy_iterations, self._idle_since = 0, 0.0
        self._stalled_at = 0  # the sequence number of an entry that the replay cannot reach in its recorded order
        self._last_seq_at_stall = 0
        self.jobs: set[Branch] = set()  # the branches of unfinished ``run_in_executor`` calls
        self._recheck_timer: asyncio.TimerHandle | None = None
        self._clock_skew = 0.0
        self.step_tasks: dict[asyncio.Task[Any], str] = {}  # the tasks that run async steps, with their keys
        self._long_sleeps: set[Any] = set()  # their futures
        self.is_propagating_cancellation = False  # from the run's cancellation until the tasks are idle again
        self.tasks_cancelled_at_call: set[Any] = set()  # during that time
        self._cleanup_keys: set[str] = set()  # the cleanup steps in flight
        self._postponed_events: list[tuple[HistoryEntry, Callable[[], bool]]] = []
        self._cancellation_delivered = asyncio.Event()
        self.last_timeout_key = ""  # the key of the last delivered entry, if that entry was a timeout
        super().__init__()
        self.set_exception_handler(self._on_exception)
        self._cancellation_key = self._run.next_decision(branch)[0]
        self._run.branches.event_loops[self] = self
        self._run.history.listeners.append(self._on_change)

    def close(self) -> None:
        if self._run.branches.event_loops.pop(self, None) is not None:
            with self._run.history.lock:
                self._run.history.listeners.remove(self._on_change)
        super().close()

    def run_forever(self) -> None:
        with CURRENT_WORKFLOW_SCOPE.set(None):  # the loop itself reads the real `time`
            super().run_forever()

    def run_until_complete(self, future: Any) -> Any:
        with _interruptible():
            try:
                return super().run_until_complete(future)
            except BaseException as error:
                if self._run.is_crash(error):  # before asyncio cancels the tasks, which would be recorded
                    self._run.stop_as_crashed(error)
                raise

    @staticmethod
    def _on_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        if not isinstance(context.get("exception"), StopExecution):
            loop.default_exception_handler(context)

    # --- tasks and threads --------------------------------------------------------------------------------------------

    def branch_of(self, task: Any) -> Branch:
        return self._branches.get(task, self._branch)

    @property
    def task_branches(self) -> list[Branch]:
        return [*self._branches.values()]

    @property
    def has_other_tasks(self) -> bool:
        return len(self._branches) > 1

    def _calling_branch(self) -> Branch | None:
        """Return the branch that is calling the loop, or None for a step."""
        scope = CURRENT_WORKFLOW_SCOPE.get()
        if not isinstance(scope, Branch) or scope.run is not self._run or self._is_aborted:
            return None
        return self.branch_of(asyncio.current_task(self))

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        if getattr(coro, "__qualname__", "").startswith("BaseEventLoop.shutdown"):
            return self._internal_context.copy().run(super().create_task, coro)
        if (parent := self._calling_branch()) is None:
            return super().create_task(coro, **options)
        if not self._precreated_tasks:
            for each in _arguments_of_as_completed(sys._getframe(1), coro):
                self._precreated_tasks[each] = self._spawn(parent, each, {})
        return self._precreated_tasks.pop(coro, None) or self._spawn(parent, coro, options)

    def _spawn(self, parent: Branch, coro: Any, options: dict[str, Any]) -> asyncio.Task[Any]:
        is_main = not self.is_running() and self._branch not in self._branches.values()
        branch = self._branch if is_main else parent.spawn_child_branch(is_task=True)
        task: asyncio.Task[Any]
        if self.get_task_factory() is None:
            options.pop("eager_start", None)
            task = _Task(next(self._task_numbers), coro, loop=self, **options)
        else:
            task = super().create_task(coro, **options)
        self._branches[task] = branch
        self._main_task = task if is_main else self._main_task
        add_callback = task.add_own_callback if isinstance(task, WatchedTask) else task.add_done_callback
        add_callback(self._branches.pop, context=self._internal_context)
        return task

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        parent, run = self._calling_branch(), self._run
        if parent is None or func is socket.getaddrinfo or not isinstance(executor, ThreadPoolExecutor | None):
            return super().run_in_executor(executor, func, *args)
        branch, (key, entry) = parent.spawn_child_branch(is_task=False), run.next_decision(parent)
        future = self.create_future()

        def in_thread() -> Any:
            run.branches.in_executors[threading.get_ident()] = branch
            try:
                return func(*args)
            finally:
                del run.branches.in_executors[threading.get_ident()]

        def finished(_: Any) -> None:
            self.jobs.discard(branch)
            if not job.cancelled():
                job.exception()  # asyncio would log it if the job was abandoned
            if entry is None:
                self.call_after_replay(partial(self._record_event, HistoryEntry(key, "thread"), future.done))
            self._wake()

        def deliver() -> None:
            if job.cancelled():
                future.cancel()
            elif (error := job.exception()) is None:
                future.set_result(job.result())
            else:
                if isinstance(error, RunCancelled) and run.history.rules.propagates_cancellation:
                    self.cancel_main_task()
                if not future.done():
                    future.set_exception(error)

        job = super().run_in_executor(executor, contextvars.copy_context().run, in_thread)
        self.jobs.add(branch)
        job.add_done_callback(finished, context=self._internal_context)
        # A replay may need it.
        future.add_done_callback(
            lambda _: None if job.done() else self.call_after_replay(job.cancel), context=self._internal_context
        )
        self._bind_future_to_entry(future, key, _Waiter(deliver, future.done, job.done))
        return future

    # --- timers -------------------------------------------------------------------------------------------------------

    def time(self) -> float:
        """Return the monotonic time. Only the workflow sees it advance when a replay fires a timer early."""
        if not isinstance(CURRENT_WORKFLOW_SCOPE.get(), Branch):
            return super().time()
        caller = sys._getframe(1)
        if _function_of(caller) == _ANYIO_DEADLINE_CHECK and _function_of(caller.f_back)[0] != __name__:
            return self._time_for_deadline(caller.f_locals["self"].deadline)
        return super().time() + self._clock_skew

    def _time_for_deadline(self, deadline: float) -> float:
        """Return a time on the same side of a deadline in every replay. anyio sets no timer for one that has passed."""
        branch, run, now = self._calling_branch(), self._run, super().time() + self._clock_skew
        if branch is None or run.stop_exception is not None or not run.history.rules.records_expired_scopes:
            return now
        key, entry = run.next_decision(branch)
        if entry is None and now >= deadline and not run.history.first_unreplayed_seq():
            entry = run.recorder.record(HistoryEntry(key, "expired"))
        if entry is None or entry.call != "expired":
            return min(now, deadline - 1e-6)
        self._clock_skew += max(0.0, deadline - now)
        self.last_timeout_key = key
        run.failures.record_failure(None, branch, key)
        return max(now, deadline)

    def _caller_skew(self) -> float:
        return self._clock_skew if self._clock_skew and isinstance(CURRENT_WORKFLOW_SCOPE.get(), Branch) else 0.0

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> asyncio.TimerHandle:  # type: ignore[override]
        frame = sys._getframe(1)
        caller = frame
        if frame.f_code.co_name == asyncio.BaseEventLoop.call_later.__name__ and frame.f_back is not None:
            caller = frame.f_back
        branch, run = self._calling_branch(), self._run
        if branch is None or caller.f_globals.get("__name__", "").startswith("rayraft."):
            return super().call_at(when - self._caller_skew(), callback, *args, context=context)
        context = context or contextvars.copy_context()
        key, _ = run.next_decision(branch)
        run.suspender.timer_deadlines[key] = until = run.deadline_for(key, when - self.time())
        timer = _Timer(when, callback, args, self, context)
        is_long_sleep = _function_of(caller) == _SLEEP and LONG_SLEEP_SECONDS < when - self.time() < math.inf
        if is_long_sleep and run.history.rules.suspends_asyncio_sleep:
            run.suspender.waits[key] = Suspension(until)
            self._long_sleeps.add(args[0])
            self._store_deadline(key, until, timer.cancelled)

        def unregister() -> None:
            run.suspender.timer_deadlines.pop(key, None)
            if run.suspender.waits.pop(key, None) is not None:
                self._long_sleeps.remove(args[0])

        def deliver() -> None:
            unregister()
            self._clock_skew = max(self._clock_skew, when - time.monotonic() + 1e-6)
            if caller_name != "sleep":
                self.last_timeout_key = key
                run.failures.record_failure(None, branch, key)
            context.run(callback, *args)

        def cancel() -> None:
            unregister()
            disarm()

        caller_name, timer.on_cancel = caller.f_code.co_name, cancel
        disarm = self._set_recorded_timer(key, until, _Waiter(deliver, timer.cancelled))
        return timer

    def _store_deadline(self, key: str, until: float, is_obsolete: Callable[[], bool]) -> None:
        """Record when a pending sleep ends, so that a crash does not restart it."""
        run, entry = self._run, HistoryEntry(key + DEADLINE_SUFFIX, "deadline", data=repr(until).encode())
        if key in run.history.entries or entry.key in run.history.entries:
            return
        # A new entry discards the previous code, which the run needs if the rest of its replay does not match.
        record = partial(self._record_event, entry, lambda: is_obsolete() or bool(run.gate.unreplayed))
        if run.history.unreplayed_keys:
            self.call_after_replay(record)
        else:  # now, because another task may block the loop with a step
            record()

    def sleep_until(self, key: str, until: float) -> asyncio.Future[None]:
        """Return a future that completes at a wall-clock time."""
        future = self.create_future()
        self._keys_by_future[future] = key
        disarm = self._set_recorded_timer(key, until, _Waiter(partial(future.set_result, None), future.done))
        future.add_done_callback(lambda _: (disarm(), self._keys_by_future.pop(future)), context=self._internal_context)
        return future

    def _set_recorded_timer(self, key: str, until: float, waiter: _Waiter) -> Callable[[], None]:
        """Set a timer that records history entry ``key`` at time ``until`` and delivers it to the workflow.

        An existing entry is delivered without being recorded again. Return a function that cancels the timer.
        """
        handle: asyncio.TimerHandle | None = None

        def arm() -> None:
            nonlocal handle
            if waiter.is_obsolete() or self._run.stop_exception is not None:
                return
            # Wait in slices, in case the clock is adjusted.
            if (left := self._run.backend.seconds_to_wait(until)) > 0:
                handle = self._real_timer(min(left, 60.0), arm)
            else:
                self._record_event(HistoryEntry(key, "timer"), waiter.is_obsolete)

        def disarm() -> None:
            self._waiters_by_key.pop(key, None)
            if handle is not None:
                handle.cancel()

        if key not in self._run.history.entries:
            self.call_after_replay(arm)
        self._add_entry_waiter(key, waiter)
        return disarm

    def _real_timer(self, seconds: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
        return super().call_at(time.monotonic() + seconds, callback, context=self._internal_context)

    def _record_event(self, entry: HistoryEntry, is_obsolete: Callable[[], bool]) -> None:
        """Record a deadline, or the end of a timer or a thread."""
        if self._is_cancellation_due:
            self._postponed_events.append((entry, is_obsolete))
            self._wake()
        elif not is_obsolete() and self._run.stop_exception is None:
            self._run.recorder.record_in_background(entry)

    # --- the run's cancellation ---------------------------------------------------------------------------------------

    @property
    def _is_cancellation_pending(self) -> bool:
        return (
            bool(self._run.cancellation.reason)
            and not self._branch.is_cancelled
            and self._main_task is not None
            and not self._main_task.done()
            and CANCELLATION + self._branch.path not in self._run.history.entries
        )

    @property
    def _is_cancellation_due(self) -> bool:
        return self._is_cancellation_pending and not self._cleanup_keys

    def postpone_cancellation(self, key: str) -> None:
        """Let a cleanup step finish before the main task is cancelled."""
        self._cleanup_keys.add(key)

    async def wait_for_cancellation(self) -> None:
        """Wait until the run's cancellation has been delivered, or the main task has ended."""
        self._cancellation_delivered.clear()
        self._wake()
        await self._cancellation_delivered.wait()

    def _release_postponed_work(self) -> None:
        if not self._is_cancellation_pending:
            self._cancellation_delivered.set()
        if not self._is_cancellation_due:
            events, self._postponed_events = self._postponed_events, []
            for event in events:
                self._record_event(*event)

    def cancel_main_task(self) -> None:
        """Deliver the run's cancellation to the main task, unless that has seen it or has ended."""
        self.tasks_cancelled_at_call.add(asyncio.current_task(self))
        if self._main_task is not None and not self._main_task.done() and not self._branch.is_cancelled:
            error = self._run.cancellation.deliver(self._branch)
            self.is_propagating_cancellation = True
            self._main_task.cancel(str(error))
            self._wake()

    # --- interface for steps ------------------------------------------------------------------------------------------

    def future_for_entry(self, key: str) -> asyncio.Future[None]:
        """Return a future that completes when the loop delivers this history entry to the workflow."""
        future = self.create_future()
        self._bind_future_to_entry(future, key, _Waiter(partial(future.set_result, None), future.done))
        return future

    def _bind_future_to_entry(self, future: asyncio.Future[Any], key: str, waiter: _Waiter) -> None:
        self._keys_by_future[future] = key
        future.add_done_callback(self._keys_by_future.pop, context=self._internal_context)
        self._add_entry_waiter(key, waiter)

    def _add_entry_waiter(self, key: str, waiter: _Waiter) -> None:
        if (entry := self._run.history.entries.get(key)) is None:
            self._waiters_by_key.setdefault(key, []).append(waiter)
        else:
            self._make_deliverable(entry, waiter)
        self._wake()

    def _make_deliverable(self, entry: HistoryEntry, waiter: _Waiter) -> None:
        heapq.heappush(self._deliverable_waiters, _DeliverableWaiter(entry.seq, next(self._tiebreakers), waiter))

    def call_after_replay(self, start: Callable[[], Any], key: str = "") -> None:
        """Call a function once the history has been replayed, and the step ``key`` may start."""
        self._after_replay_callbacks.append((start, key))
        self._wake()

    def call_after_delivery(self, record: Callable[[], None]) -> None:
        """Call a function once the workflow has received all history entries so far, so its entry comes next."""
        self._after_delivery_callbacks.append(record)
        self._wake()

    # --- delivery -----------------------------------------------------------------------------------------------------

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:  # type: ignore[override]
        handle = super().call_soon(callback, *args, context=context)
        if isinstance(CURRENT_WORKFLOW_SCOPE.get() if context is None else context.get(CURRENT_WORKFLOW_SCOPE), Branch):
            self._busy, self._idle_since = True, 0.0
            self._wake()
        return handle

    def _wake(self) -> None:
        if not self._is_delivery_scheduled and not self.is_closed():
            self._is_delivery_scheduled = True
            super().call_soon(self._run_delivery, context=self._internal_context)

    def _on_change(self, entry: HistoryEntry | None) -> None:
        """Handle a change to the history. May be called from any thread."""
        if entry is not None:
            self._newly_committed_entries.append(entry)
        self.call_soon_threadsafe(self._wake, context=self._internal_context)

    def _run_delivery(self) -> None:
        self._is_delivery_scheduled = False
        self._busy_iterations = self._busy_iterations + 1 if self._busy else 0
        self._busy = False
        if 0 < self._busy_iterations < MAX_BUSY_ITERATIONS:
            self._wake()
            return
        self._busy_iterations = 0
        try:
            if self._run.stop_exception is None:
                self._deliver_next_entry()
        except StopExecution:
            pass
        except Exception as error:  # asyncio would only log the error, and the workflow would wait forever
            self._run.stop_as_crashed(error)
        if self._run.stop_exception is not None:
            self._abort()

    def _deliver_next_entry(self) -> None:
        """Give the idle workflow what comes next in order: its cancellation, new work or a history entry."""
        run, history, deliverable = self._run, self._run.history, self._deliverable_waiters
        with history.lock:
            arrived, self._newly_committed_entries = self._newly_committed_entries, deque()
            settled_below_seq, version = history.settled_below_seq, history.version
        self.is_propagating_cancellation = False
        self.tasks_cancelled_at_call.clear()
        self._update_deliverable_waiters(arrived)

        seq = deliverable[0].seq if deliverable else _AFTER_ALL_ENTRIES
        is_live = seq > history.last_loaded_seq
        # A recorded cancellation is part of the replay, but a new one must wait for its end.
        if run.cancellation.reason and self._deliver_cancellation(seq, is_live=False):
            return
        if self._waits_for_replay(seq):
            self._recheck_after(POLL_SECONDS)
            return
        if is_live and run.cancellation.reason and self._deliver_cancellation(seq, is_live=True):
            return

        if run.cancellation.reason:
            self._release_postponed_work()
        if self._after_delivery_callbacks and not deliverable and history.is_settled:
            record = self._after_delivery_callbacks.popleft()
            record()
            self._wake()
            return
        if is_live and not self._after_delivery_callbacks:
            self._start_work_after_replay()

        if not deliverable:
            if all(key in run.suspender.waits for key in self.step_tasks.values()):
                self._on_idle(version)
        elif seq < settled_below_seq and deliverable[0].waiter.is_ready():
            self.last_timeout_key = ""
            self._wake()
            heapq.heappop(deliverable).waiter.deliver()

    def _update_deliverable_waiters(self, arrived: Iterable[HistoryEntry]) -> None:
        """Add the waiters of new entries, and drop obsolete ones until the first is still needed."""
        for entry in arrived:
            self._cleanup_keys.discard(entry.key)
            for waiter in self._waiters_by_key.pop(entry.key, ()):
                self._make_deliverable(entry, waiter)
        while self._deliverable_waiters and self._deliverable_waiters[0].waiter.is_obsolete():
            heapq.heappop(self._deliverable_waiters)

    def _start_work_after_replay(self) -> None:
        """Call the functions of `call_after_replay`. Those of held steps, and any added meanwhile, stay queued."""
        for _ in range(len(self._after_replay_callbacks)):
            start, key = self._after_replay_callbacks.popleft()
            if key in self._run.gate.held:
                self._after_replay_callbacks.append((start, key))
            else:
                start()

    def _deliver_cancellation(self, seq: int, *, is_live: bool) -> bool:
        """Cancel the main task if the run's cancellation is next in order. Return whether it was cancelled."""
        run, branch = self._run, self._branch
        entry = run.history.entries.get(CANCELLATION + branch.path)
        if (
            self._main_task is None
            or self._main_task.done()
            or run.holdings.postpones_cancellation
            or (entry is None and (not is_live or self._deliverable_waiters))
        ):
            return False
        with run.history.lock:
            is_drained = run.history.is_settled and not self._newly_committed_entries
        if entry is None and not (is_drained and self._is_cancellation_due):
            return False
        if (entry is None or entry.seq < seq) and run.cancellation.occurs_at(
            branch, self._cancellation_key, is_live=is_live
        ):
            self.cancel_main_task()
            return True
        return False

    def _waits_for_replay(self, seq: int) -> bool:
        """Return whether to delay history entry ``seq``, or new work, because the replay has not reached an entry.

        A stalled replay gets its other entries out of order, which has no side effects. If there are none left, the
        `ReplayGate` either admits new work or halts the run.
        """
        history, gate = self._run.history, self._run.gate
        if not (history.unreplayed_keys or gate.unreplayed):
            return False
        # A recorded release has no sequence number, but precedes all new entries.
        first = history.first_unreplayed_seq() or (history.last_loaded_seq if gate.unreplayed else 0)
        if not 0 < first < seq:
            return False
        if self._stalled_at != first:
            if not gate.has_stalled(self._is_stall_certain()):
                return True
            self._stalled_at, self._last_seq_at_stall = first, history.last_seq
        with history.lock:
            if self._deliverable_waiters or self._newly_committed_entries or not gate.unreplayed:
                return False
            gate.admit_into_gaps()
            if self.step_tasks or any(key and key not in gate.held for _, key in self._after_replay_callbacks):
                return False
            if history.has_gaps and gate.waits_for_others(self._branch) and not gate.held:
                return False
            if self._run.holdings.is_reacquiring or self._sleeps_before_replaying():
                return False
            if not gate.held and not self._after_replay_callbacks:
                return not self._run.cancellation.reason
            if self._branches:  # otherwise the loop is shutting down, and its caller goes on
                gate.halt_if_overdue(self._is_stall_certain())
            return True

    def _sleeps_before_replaying(self) -> bool:
        """Return whether an unrecorded ``asyncio.sleep`` precedes unreplayed steps. Adding one is a compatible edit."""
        if self._run.history.last_seq - self._last_seq_at_stall > len(self._branches):  # it is a polling loop
            return False
        paths = [branch.path for task, branch in self._branches.items() if self._awaits_timer(task)]
        prefixes = tuple(path + separator for path in paths for separator in ":/")
        return any(key.startswith(prefixes) for key in self._run.gate.unreplayed)

    def _is_stall_certain(self) -> bool:
        """Return whether only the delivery of an entry can advance the workflow."""
        if getattr(self, "_ready", True) or not self._branches:
            return False
        return self._run.gate.is_alone(self._branch) and all(
            getattr(task, "_fut_waiter", None) in self._keys_by_future
            or _waits_for_tasks(task)
            or _waiting_frame(task)[0] in REPLAYED_WAIT_MODULES
            or self._awaits_timer(task)
            for task in self._branches
        )

    @staticmethod
    def _awaits_timer(task: asyncio.Task[Any]) -> bool:
        return getattr(task, "_fut_waiter", None) is not None and _waiting_frame(task) == _SLEEP

    def _recheck_after(self, seconds: float) -> None:
        if self._recheck_timer is not None:
            self._recheck_timer.cancel()
        self._recheck_timer = self._real_timer(seconds, self._wake)

    def _on_idle(self, version: int) -> None:
        run = self._run
        run.on_idle(self._branch, version)
        if run.gate.held:
            self._recheck_after(POLL_SECONDS)
        elif run.suspender.waits and (run.host.is_worker or run.holdings.deadlocked_lock()):
            self._idle_since = self._idle_since or time.monotonic()
            with run.history.lock:
                if (left := run.suspender.time_to_suspend(self._idle_since)) > 0:
                    self._recheck_after(left)
                elif (
                    not self._newly_committed_entries
                    and len(run.branches.event_loops) == 1
                    and all(map(self._is_suspendable, asyncio.all_tasks(self)))
                ):
                    run.suspender.suspend()

    def _is_suspendable(self, task: asyncio.Task[Any]) -> bool:
        """Return whether a task waits for a sleep, a message, a step's backoff or other tasks."""
        awaited = getattr(task, "_fut_waiter", None)  # without this attribute, the run keeps its thread
        if awaited in self._keys_by_future:
            return self._keys_by_future[awaited] in self._run.suspender.waits
        if task in self.step_tasks:
            return self.step_tasks[task] in self._run.suspender.waits
        return awaited in self._long_sleeps or _waiting_frame(task) in STEP_WAITS or _waits_for_tasks(task)

    def _abort(self) -> None:
        """Raise `StopExecution` in each task that waits for the history, and then cancel the others."""
        if waiting := [future for future in self._keys_by_future if not future.done()]:
            for future in waiting:
                future.set_exception(StopExecution(None))
            self._wake()
        elif not self._is_aborted:
            self._is_aborted = True
            for task in [*self._branches]:
                task.cancel()


def _waiting_frame(task: asyncio.Task[Any]) -> tuple[str, str]:
    """Return the module and the name of the innermost coroutine that a task is suspended in."""
    inner: Any = task.get_coro()
    while hasattr(getattr(inner, "cr_await", None), "cr_frame"):
        inner = inner.cr_await
    return _function_of(getattr(inner, "cr_frame", None))


def _function_of(frame: FrameType | None) -> tuple[str, str]:
    return ("", "") if frame is None else (frame.f_globals.get("__name__", ""), frame.f_code.co_name)


def _waits_for_tasks(task: asyncio.Task[Any]) -> bool:
    awaited, (module, function) = getattr(task, "_fut_waiter", None), _waiting_frame(task)
    is_join = isinstance(awaited, asyncio.Task) or type(awaited).__name__ == "_GatheringFuture"
    return is_join or (module in ("asyncio.tasks", "asyncio.taskgroups") and function in _TASK_WAIT_FUNCTIONS)


def _arguments_of_as_completed(frame: FrameType | None, coro: Any) -> list[Coroutine[Any, Any, Any]]:
    """Return the coroutines passed to `asyncio.as_completed` in the caller's order, not asyncio's set order."""
    while frame is not None and frame.f_globals.get("__name__") == "asyncio.tasks":
        if frame.f_code.co_name == "__init__":  # of the iterator that it returns
            coroutines = dict.fromkeys(each for each in frame.f_locals.get("aws", ()) if asyncio.iscoroutine(each))
            return [*coroutines] if coro in coroutines else []
        frame = frame.f_back
    return []


@contextmanager
def _interruptible() -> Generator[None]:
    """Let Ctrl-C raise KeyboardInterrupt. `asyncio.run` would cancel the tasks, and the run would record that."""
    handler = signal.getsignal(signal.SIGINT) if threading.current_thread() is threading.main_thread() else None
    if getattr(getattr(handler, "func", None), "__module__", "") != "asyncio.runners":
        yield
        return
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)


class _LoopFactory:
    """Gives `asyncio.run` a `ReplayLoop` inside workflow functions, and a normal loop everywhere else."""

    def __init__(self) -> None:
        self._lock, self._users = new_lock(), 0
        self._original = asyncio.events.new_event_loop

    def __call__(self) -> asyncio.AbstractEventLoop:
        scope = CURRENT_WORKFLOW_SCOPE.get()
        if isinstance(scope, Branch) and scope.run in workflow_runtime.runs:
            run: RunExecution = scope.run
            return ReplayLoop(run.branches.current(scope))
        return self._original()

    def __enter__(self) -> None:
        with self._lock:
            self._users += 1
            if asyncio.events.new_event_loop is not self:
                self._original = asyncio.events.new_event_loop
                asyncio.events.new_event_loop = asyncio.new_event_loop = self

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._users -= 1
            if not self._users and asyncio.events.new_event_loop is self:
                asyncio.events.new_event_loop = asyncio.new_event_loop = self._original


replay_loops = _LoopFactory()
