"""`rayraft.step`: functions whose results are kept, so that a run does not call them again after a crash."""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import threading
from asyncio import _get_running_loop as running_loop
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any, Final, Generic, ParamSpec, TypeVar, overload

from rayraft.client.handle import Handle
from rayraft.client.uptime import uptime
from rayraft.client.waiting import Arrival, Either, Steps, in_thread, task_or_thread, wait_async
from rayraft.client.waiting import wait as take_steps
from rayraft.coordination.journal import SCOPE, Branch, Claim, TakenRun, ThisStep
from rayraft.coordination.outcomes import fitting, pack, pack_error, unpack
from rayraft.errors import BadCall, FlowStopped
from rayraft.machine.coordination.retries import backoff

Arguments = ParamSpec("Arguments")
Value = TypeVar("Value")
Directory = str | os.PathLike[str] | None
DEATHS: Final = 3  # of the process of a step, after which that counts as its error
LONG_SECONDS, MAX_REPORTED = 1.0, 10  # of a step that others are told of, and of how many
NOT_OURS: Final = {"max_retries", "retry_exceptions", "num_returns"}


# --- to call a function -----------------------------------------------------------------------------------------------


def call_here(function: Callable[..., Any], args: Any, kwargs: Any, scope: Branch | ThisStep) -> Any:
    """Call a function in this thread, also a coroutine function, as a run or as a step. Return its result."""
    before = SCOPE.set(scope)
    try:
        found = function(*args, **kwargs)
        if not inspect.isawaitable(found):
            return found
        if running_loop() is None:
            return asyncio.run(_goes_on(found))
        return in_thread(lambda: asyncio.run(_goes_on(found))).within(None).result()  # as in a cell of a notebook
    finally:
        SCOPE.reset(before)


async def _goes_on(found: Awaitable[Any]) -> Any:
    """Await what a function has returned, on behalf of the thread that has called it."""
    if isinstance(scope := SCOPE.get(), Branch):
        scope.owner = task_or_thread()
    return await found


async def _call_later(function: Callable[..., Any], args: Any, kwargs: Any, scope: ThisStep) -> Any:
    """Await a coroutine function in this task."""
    before = SCOPE.set(scope)
    try:
        return await function(*args, **kwargs)
    finally:
        SCOPE.reset(before)


async def launch_here(step: StepFunction[Any, Any], args: Any, kwargs: Any, this: ThisStep) -> bytes:
    return await asyncio.to_thread(step.call_and_pack, args, kwargs, this)


def _no_workers(coordinator: Handle) -> str:
    raise BadCall("only Ray can keep workers for a run: call result() instead")


class Workshop:
    """The runs whose functions run in this process, and a thread for the steps that run beside them.

    `rayraft.ray` replaces what is different in a Ray cluster.
    """

    def __init__(self) -> None:
        self.runs: set[TakenRun] = set()
        # Runs a step elsewhere. Raises what that raises, or FlowStopped if its process has died.
        self.launch: Callable[[StepFunction[Any, Any], Any, Any, ThisStep], Awaitable[bytes]] = launch_here
        self.references: tuple[type, ...] = ()  # stand for a value that is elsewhere, and are others in each process
        # Creates the worker pool for this process's runtime environment unless it exists, and returns its key.
        self.ensure_workers: Callable[[Handle], str] = _no_workers
        self.restore_workers: Callable[[Handle], None] = lambda coordinator: None  # for runs that were started before
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._process = 0
        self._reports = False

    @contextmanager
    def running(self, run: TakenRun) -> Generator[None]:
        """Note that the function of a run runs here while the context is open."""
        with self._lock:
            self.runs.add(run)
            begins, self._reports = not self._reports, True
        if begins:
            self.begin(self._report_long_steps())
        try:
            yield
        finally:
            self.runs.discard(run)

    async def _report_long_steps(self) -> None:
        """Tell groups which steps take long, for people who want to know where a run is."""
        while True:
            await asyncio.sleep(LONG_SECONDS)
            with self._lock:
                self._reports = bool(self.runs)
                runs = [*self.runs]
            if not runs:
                return
            for run in runs:
                long = [key for key, (_, since) in [*run.doing.items()] if uptime() - since >= LONG_SECONDS]
                del long[MAX_REPORTED:]
                if long != run.reported:
                    run.reported = long
                    with suppress(Exception):  # the group is away
                        await run.coordinator.note_steps.remote(run.ticket, [run.doing[key][0] for key in long])

    def begin(self, work: Coroutine[Any, Any, Any]) -> Future[Any]:
        with self._lock:
            if self._loop is None or self._process != os.getpid():
                self._loop, self._process = asyncio.new_event_loop(), os.getpid()
                threading.Thread(target=self._loop.run_forever, name="rayraft-steps", daemon=True).start()
        return asyncio.run_coroutine_threadsafe(work, self._loop)


workshop = Workshop()


# --- steps ------------------------------------------------------------------------------------------------------------


class StepResult:
    """A step that runs beside the function: ``result()`` waits for it in a thread, ``await`` in a coroutine."""

    def __init__(self, claim: Claim | ThisStep) -> None:
        self.claim = claim
        self.arrival = Arrival()

    def result(self, timeout: float | None = None) -> Any:
        """Return what the step has returned, or raise what it has raised. Raise TimeoutError after ``timeout`` s."""
        with self._noting():
            return self.arrival.within(timeout).result()

    def __await__(self) -> Generator[Any, None, Any]:
        with self._noting():
            return (yield from self.arrival.__await__())

    def done(self) -> bool:
        return self.arrival.done()

    def _asked(self) -> None:
        """Note that the function cares for the outcome. An error that nobody asks for ends the run."""
        if isinstance(self.claim, Claim):
            self.claim.branch.run.unasked.pop(self, None)

    def _noting(self) -> AbstractContextManager[None]:
        self._asked()
        return self.claim.branch.run.noting(self.claim) if isinstance(self.claim, Claim) else nullcontext()

    def __reduce__(self) -> Any:
        raise BadCall(f"{self!r} works only in this process: pass it to a step as an argument, not inside one")

    def __repr__(self) -> str:
        return f"<rayraft step {self.claim.call}, {'done' if self.done() else 'under way'}>"


class StepFunction(Generic[Arguments, Value]):
    """A function that `step` has marked. In a run it is done once. Elsewhere it is an ordinary function."""

    spill_dir: str | None = None

    def __init__(
        self, function: Callable[Arguments, Value], retries: int, spill_dir: Directory, resources: dict[str, Any]
    ) -> None:
        functools.update_wrapper(self, function)
        self.function, self.retries, self.resources = function, retries, resources
        if spill_dir is not None:  # workers have other working directories
            self.spill_dir = os.path.abspath(os.path.expanduser(spill_dir))
        self.task: Any = None  # what `Workshop.launch` has made of it
        self.name = function.__qualname__.rpartition("<locals>.")[2]

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "task": None}

    def __get__(self, owner: Any, kind: type | None = None) -> Any:
        """Return the step as a method of ``owner``."""
        if owner is None:
            return self
        return StepFunction(self.function.__get__(owner), self.retries, self.spill_dir, self.resources)

    def options(
        self, *, retries: int | None = None, spill_dir: Directory = None, **resources: Any
    ) -> StepFunction[Arguments, Value]:
        """Return the same step with other options: see `step`."""
        retries = self.retries if retries is None else retries
        _check_options(retries, spill_dir, resources)
        return StepFunction(self.function, retries, spill_dir or self.spill_dir, {**self.resources, **resources})

    def call_and_pack(self, args: Any, kwargs: Any, this: ThisStep) -> bytes:
        """Do the step for another thread or process."""
        return pack(this.call, call_here(self.function, args, kwargs, this), self.spill_dir)

    def __call__(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Value:
        """Do the step here, in this thread, or return its result if it was done."""

        def begin(*about: Any) -> Either:
            return Either(lambda: call_here(self.function, *about), lambda: _call_later(self.function, *about))

        steps = self._steps(self._claim(args, kwargs), args, kwargs, begin)
        found: Any = wait_async(steps) if inspect.iscoroutinefunction(self.function) else take_steps(steps)
        return found  # type: ignore[no-any-return]

    def remote(self, *args: Any, **kwargs: Any) -> StepResult:
        """Begin the step as a Ray task, and return at once. Several such steps run side by side.

        An argument may be what another `remote` has returned: the step begins when that is there.
        """
        claim = self._claim(args, kwargs)
        found = StepResult(claim)
        if isinstance(claim, Claim):
            claim.branch.run.unasked[found] = None
            if claim.done is not None:
                found.arrival.compute(claim.outcome)
                return found
        run = claim.branch.run if isinstance(claim, Claim) else None
        step = self
        if run is None and self.spill_dir is not None:  # the result is not kept, so nobody would remove its file
            step = StepFunction(self.function, self.retries, None, self.resources)

        async def work() -> tuple[Any, BaseException | None]:
            SCOPE.set(None)
            steps = step._steps(claim, args, kwargs, lambda *about: workshop.launch(step, *about), packed=True)
            try:
                return await wait_async(steps), None
            except BaseException as error:  # SystemExit and the like would end the event loop
                return None, error

        def end(task: Future[Any]) -> None:
            if run is not None:
                del run.open[found.arrival]
            value, error = (None, run.stopped()) if run is not None and task.cancelled() else task.result()
            found.arrival.set_result(value) if error is None else found.arrival.set_exception(error)

        task = workshop.begin(work())
        if run is not None:
            run.open[found.arrival] = task.cancel
            if run.is_lost:  # just now, when there was nothing to cancel yet
                task.cancel()
        task.add_done_callback(end)
        return found

    def _claim(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Claim | ThisStep:
        scope = scope_of(self.name)
        if isinstance(scope, ThisStep):
            return scope
        named = {name: _shown(each) for name, each in kwargs.items()}
        return scope.run.claim(self.name, tuple([_shown(each) for each in args]), named)

    def _steps(
        self, claim: Claim | ThisStep, args: Any, kwargs: Any, begin: Callable[..., Any], packed: bool = False
    ) -> Steps[Any]:
        """Do the step, as often as that is allowed, and keep what it comes to: ``packed`` if ``begin`` gives bytes."""
        if isinstance(claim, ThisStep):
            found = yield begin(*(yield from _arguments(args, kwargs)), claim)
            return unpack(found) if packed else found
        run, failures, deaths = claim.branch.run, 0, 0
        with run.noting(claim):
            if claim.done is not None:
                return claim.outcome()
            args, kwargs = yield from _arguments(args, kwargs)
            while True:
                run.check()
                this = ThisStep(run.name, claim.call, claim.begun + failures + deaths, run.fence)
                try:
                    with run.under_way(claim):
                        found = yield begin(args, kwargs, this)
                    data = found if packed else pack(claim.call, found, self.spill_dir)
                    fitting(run.coordinator, f"what {claim.call} has returned", data)
                    break
                except Exception as error:
                    deaths += isinstance(error, FlowStopped)
                    failures += not isinstance(error, FlowStopped)
                    if failures > self.retries or deaths > max(DEATHS, self.retries) or isinstance(error, BadCall):
                        run.raised(error, claim)
                        yield from run.store(claim, False, pack_error(error))
                        raise
                if rest := backoff(failures + deaths):
                    yield run.rest(rest)
            yield from run.store(claim, True, data)
            return claim.unpack(data) if packed else found


def scope_of(name: str) -> Branch | ThisStep:
    """Return where a step is called: in the function of a run, or in another step, which it is a part of."""
    scope = SCOPE.get()
    if scope is None and workshop.runs:
        raise BadCall(
            f"this thread does not know to which run its call of {name}() belongs: use {name}.remote(...), which runs "
            "beside the function, asyncio.to_thread, or contextvars.copy_context().run in the new thread. "
            f"{name}.function(...) calls the plain function"
        )
    return scope or ThisStep("", name, 1, "flow:0")


def _shown(argument: Any) -> Any:
    """Return what stands for an argument where calls are compared."""
    if type(argument) is StepResult:
        argument._asked()
        return _Earlier(argument.claim)
    if type(argument) in (list, tuple) and argument and isinstance(argument[0], workshop.references):
        return [_shown(each) for each in argument]
    return type(argument).__name__ if isinstance(argument, workshop.references) else argument


class _Earlier:
    """An argument that is the result of another step. It counts by that step's key: words may hold addresses."""

    def __init__(self, claim: Claim | ThisStep) -> None:
        self._call, self._key = claim.call, claim.key if isinstance(claim, Claim) else ""

    def __reduce__(self) -> str:
        return self._key

    def __repr__(self) -> str:
        return self._call


def _arguments(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Steps[tuple[tuple[Any, ...], dict[str, Any]]]:
    """Wait for those that are other steps."""
    found = []
    for each in (*args, *kwargs.values()):
        found.append((yield each.arrival) if type(each) is StepResult else each)
    return tuple(found[: len(args)]), dict(zip(kwargs, found[len(args) :], strict=True))


# --- what users call --------------------------------------------------------------------------------------------------


@overload
def step(function: Callable[Arguments, Value]) -> StepFunction[Arguments, Value]: ...
@overload
def step(
    *, retries: int = 0, spill_dir: Directory = None, **resources: Any
) -> Callable[[Callable[Arguments, Value]], StepFunction[Arguments, Value]]: ...
def step(
    function: Callable[..., Any] | None = None, *, retries: int = 0, spill_dir: Directory = None, **resources: Any
) -> Any:
    """Mark a function as a step of runs (`Flow`): there it is done once, and its result is kept.

    Called as usual it runs in place. ``fetch.remote(url)`` begins it as a Ray task and returns at once; ``result()``
    of that waits, so do ``await`` and `rayraft.wait`. Outside of a run it is an ordinary function.

    A step that raises has ended with that error, which is kept as a result is. A step whose process has died is done
    again: `this_step` says so.

    Args:
        function: The function, where ``@rayraft.step`` stands without brackets.
        retries: How often it is tried again after an exception, after longer and longer rests.
        spill_dir: A directory that all machines share. Results from 100 KiB on are kept in files there, not by the
            group, and may have any size. The files are removed when the run has ended well, or is forgotten.
        resources: What its Ray task needs, as for ``ray.remote``: ``num_cpus=4``, ``num_gpus=1``, ``resources={...}``.
    """
    _check_options(retries, spill_dir, resources)

    def mark(function: Callable[..., Any]) -> StepFunction[Any, Any]:
        if isinstance(function, StepFunction) or not hasattr(function, "__qualname__"):
            raise BadCall(f"@rayraft.step marks a function, not {function!r}")
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise BadCall(f"{function.__qualname__} yields its results, and a step is kept as a whole: return a list")
        return StepFunction(function, retries, spill_dir, resources)

    return mark if function is None else mark(function)


def _check_options(retries: int, spill_dir: Directory, resources: dict[str, Any]) -> None:
    if spill_dir is not None and (not isinstance(spill_dir, (str, os.PathLike)) or "://" in str(spill_dir)):
        raise BadCall(
            f"spill_dir is the path of a directory, not {spill_dir!r}: mount a bucket, or write there yourself"
        )
    if not isinstance(retries, int) or retries < 0 or not NOT_OURS.isdisjoint(resources):
        raise BadCall(
            f"a step takes retries=, a number from 0 on, and what its task needs, not {retries!r}, {resources}"
        )


def wait(steps: Iterable[StepResult]) -> list[Any]:
    """Return the results of steps that run side by side, in the order of ``steps``, or raise the first error."""
    steps = [*steps]
    for each in steps:
        if not isinstance(each, StepResult):
            raise BadCall(f"rayraft.wait takes what step.remote(...) returns, not {each!r:.100}")
        each._asked()
    return [each.result() for each in steps]


def this_step() -> ThisStep:
    """Return what the step that runs here can know of itself: its ``run``, its ``attempt`` and a ``fence``.

    The ``attempt`` is above 1 if the step may have been begun before: it has failed, or its process has died. With
    ``ledger.options(fence=rayraft.this_step())`` other objects refuse a worker that was taken for dead.
    """
    scope = SCOPE.get()
    if not isinstance(scope, ThisStep):
        raise BadCall("rayraft.this_step() is for functions marked with @rayraft.step, while they run")
    return scope
