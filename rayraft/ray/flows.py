"""Runs in a Ray cluster: steps as Ray tasks, and workers that Ray keeps."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from typing import Any

import ray
from ray.exceptions import RayError, RayTaskError

from rayraft.client.handle import Handle
from rayraft.client.waiting import wait
from rayraft.coordination.flow import serve, work
from rayraft.coordination.journal import FREE_SLOT, TakenRun, ThisStep
from rayraft.coordination.outcomes import RemoteTraceback, pack_error, traceback_of, unpack
from rayraft.coordination.steps import StepFunction, launch_here, workshop
from rayraft.errors import CommandTimeout, FlowStopped, LockLost, NoSuchGroup, Overloaded, SessionExpired
from rayraft.machine.coordination.runs import RUNS
from rayraft.ray.cluster import connect
from rayraft.ray.context import ray_is_up
from rayraft.ray.names import NAMESPACE, Groups, worker_names
from rayraft.ray.operate.actors import creating

AT_ONCE = 64  # runs that one worker has under way
SUSPECT = 4  # the attempt at a step from which a run gets a process of its own
APART, ONE_MORE_SECONDS = 4, 10.0  # such processes of a worker, and until one more: they may wait for other runs
ASK_SECONDS = 600.0  # after which a worker asks anew, and tells the group the time of day
AGAIN_SECONDS, GONE_SECONDS = 1.0, 180.0  # between two attempts to find the group, and in all


async def launch(step: StepFunction[Any, Any], args: Any, kwargs: Any, this: ThisStep) -> bytes:
    """Run a step as a Ray task. Raise FlowStopped if its process has died."""
    if not ray_is_up():
        return await launch_here(step, args, kwargs, this)
    if step.task is None:  # once, because Ray sends each new one to the whole cluster

        def perform(this: ThisStep, /, *args: Any, **kwargs: Any) -> tuple[bytes, str]:
            try:
                return step.call_and_pack(args, kwargs, this), ""
            except Exception as error:  # Ray cannot bring back every class of errors
                return pack_error(error), traceback_of(error)

        perform.__name__ = perform.__qualname__ = step.name
        step.task = ray.remote(**{"max_retries": 0, **step.resources})(perform)
    task = step.task.remote(this, *args, **kwargs)
    try:
        data, trace = await task
    except asyncio.CancelledError:
        ray.cancel(task)
        raise
    except RayTaskError as error:
        raise error.cause from error
    except RayError as error:
        raise FlowStopped(f"the process of {this.call} has ended: {error}") from error
    if trace:
        raise unpack(data) from RemoteTraceback(f"\n{trace}")
    return data  # type: ignore[no-any-return]


class FlowWorker:
    """An actor that works on the runs of one coordinator for which `rayraft.Flow.start` was called.

    1. It lives as long as the group has actors, however long that does not serve.
    2. A run that may have killed its workers gets a process of its own, so that others do not fail with it.
    """

    def __init__(self, group: str) -> None:
        self._group = group
        self._slots, self._processes = threading.Semaphore(AT_ONCE), threading.Semaphore(APART)
        self._next_apart = threading.Lock()
        threading.Thread(target=self._main, name="rayraft-worker", daemon=True).start()

    def _main(self) -> None:
        misses = 0
        while misses * AGAIN_SECONDS < GONE_SECONDS:
            try:
                coordinator, misses = connect(self._group), 0
                self._serve(coordinator)
            except Exception as error:
                misses = misses + 1 if isinstance(error, NoSuchGroup) else 0
            time.sleep(AGAIN_SECONDS)
        ray.kill(ray.get_runtime_context().current_actor, no_restart=True)

    def _serve(self, coordinator: Handle) -> None:
        while True:
            with contextlib.suppress(CommandTimeout, LockLost, Overloaded, SessionExpired):  # the group is away
                with self._slots:
                    run = serve(coordinator, ASK_SECONDS)
                if run is not None:
                    self._slots.acquire()
                    threading.Thread(target=self._work, args=(run,), name=f"run {run.name}", daemon=True).start()

    def _work(self, run: TakenRun) -> None:
        with contextlib.suppress(Exception), contextlib.ExitStack() as slot:  # the group has the run's error
            slot.callback(self._slots.release)
            FREE_SLOT.set(slot.close)
            if run.begun < SUSPECT:
                wait(work(run))
                return
            slot.close()
            with self._next_apart:
                if self._processes.acquire(timeout=ONE_MORE_SECONDS):
                    slot.callback(self._processes.release)
            try:
                ray.get(_apart.remote(self._group, run.ticket))
            finally:
                run._end("fail", "Ray has started no process for it")  # which does nothing if that has taken it over


def work_apart(group: str, ticket: str) -> None:
    """Take over a worker's run."""
    if (run := serve(connect(group), None, ticket)) is not None:
        wait(work(run))


_apart = ray.remote(num_cpus=0, max_retries=0, max_calls=1)(work_apart)


def ensure_workers(group: str) -> None:
    """Create the workers of a coordinator unless it has them. Ray keeps them, on any machine."""
    with creating:
        for name in worker_names(group):
            ray.remote(num_cpus=0)(FlowWorker).options(
                name=name,
                namespace=NAMESPACE,
                lifetime="detached",
                get_if_exists=True,
                max_restarts=-1,
                max_task_retries=0,
                scheduling_strategy="SPREAD",
                enable_task_events=False,
            ).remote(group)


class WorkerKeeper:
    """The part of a group's supervisor that restores its workflow workers: after ``ray.kill`` Ray does not."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._has_workers = False

    def reconcile(self, groups: Groups) -> None:
        """Called at each inspection of the group."""
        there = [name in groups.actors for name in worker_names(self._group)]
        self._has_workers |= any(there)
        if self._has_workers and not all(there):
            ensure_workers(self._group)


def resume_workers(coordinator: Handle) -> None:
    """Keep workers for a group that was started again, if there is something to do for them."""
    if "begin_run" in coordinator._group.commands and (coordinator.look(RUNS) or {}).get("kept"):
        ensure_workers(coordinator.name)


workshop.launch, workshop.ensure_workers = launch, ensure_workers
workshop.references = ray.ObjectRef, ray.actor.ActorHandle
