"""`rayraft.step`: functions whose outcomes are recorded, so that a workflow never repeats a completed one."""

import asyncio
import copy
import functools
import inspect
import os
import sys
from asyncio import _get_running_loop as running_loop
from collections.abc import Callable, Iterable, Iterator
from difflib import get_close_matches
from types import EllipsisType, FrameType, MethodType
from typing import Any, Final, ParamSpec, TypeVar, overload

from rayraft.archive.urls import is_url, normalize_url
from rayraft.coordination.primitive import check_timeout
from rayraft.coordination.workflow_scope import ThisStep
from rayraft.errors import BadCall, BadConfiguration
from rayraft.util.parameters import Duration, logged_duration, normalize_arguments
from rayraft.util.portability import IS_WINDOWS
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE, Branch
from rayraft.workflows.engine.execution import HistorySlot
from rayraft.workflows.engine.remote_steps import call_here
from rayraft.workflows.engine.results import StepResult, completion_order
from rayraft.workflows.engine.runtime import workflow_runtime
from rayraft.workflows.engine.step_calls import InlineStepCall, call_remotely, call_unrecorded
from rayraft.workflows.values.call_identity import NO_RECEIVER

Arguments = ParamSpec("Arguments")
Value = TypeVar("Value")
Directory = str | os.PathLike[str] | None
Errors = type[BaseException] | Iterable[type[BaseException]]
STEP_OPTION_NAMES: Final = (
    "retries",
    "max_attempts",
    "interval_seconds",
    "backoff_rate",
    "non_retryable",
    "timeout",
    "spill_dir",
)
RAY_TASK_OPTION_NAMES: Final = (  # the options of ``ray.remote``, except those for retries and results
    *("num_cpus", "num_gpus", "memory", "resources", "accelerator_type", "label_selector", "fallback_strategy"),
    *("runtime_env", "scheduling_strategy", "max_calls", "name", "enable_task_events", "object_store_memory"),
    *("placement_group", "placement_group_bundle_index", "placement_group_capture_child_tasks", "_labels", "_metadata"),
)


class StepFunction[**Arguments, Value]:
    """A function decorated with `step`. A run executes it once. Outside a run, it is an ordinary function."""

    # Defaults for attributes that instances in stored code lack.
    retries: int = 0
    interval_seconds: float | None = None
    backoff_rate: float = 2.0
    non_retryable: tuple[type[BaseException], ...] = ()
    timeout: float | None = None
    spill_dir: str | None = None
    is_local: bool = False  # defined inside a running workflow, so its closure is part of the run's state
    task: None = None  # unused, but stored steps have it

    def __init__(self, function: Callable[Arguments, Value], options: dict[str, Any]) -> None:
        functools.update_wrapper(self, function)
        self.function = function
        self.resources: dict[str, Any] = {}
        self.name = function.__qualname__.rpartition("<locals>.")[2]
        self.is_local = isinstance(CURRENT_WORKFLOW_SCOPE.get(), Branch)
        self._apply_options(options)

    def _apply_options(self, options: dict[str, Any]) -> None:
        vars(self).update({name: value for name, value in options.items() if name in STEP_OPTION_NAMES})
        task_options = {name: value for name, value in options.items() if name not in STEP_OPTION_NAMES}
        self.resources = self.resources | task_options

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "retries": self.retries, "task": None}

    def __get__(self, owner: Any, kind: type | None = None) -> Any:
        """Return the step bound to ``owner``."""
        if owner is None:
            return self
        bound = copy.copy(self)
        bound.function = vars(bound)["__wrapped__"] = self.function.__get__(owner)
        return bound

    @property
    def owner(self) -> Any:
        """The ``self`` of a bound method, or None."""
        return self.function.__self__ if type(self.function) is MethodType else None

    @normalize_arguments
    def options(
        self,
        *,
        retries: int | None = None,
        spill_dir: Directory = None,
        timeout: Duration | EllipsisType | None = ...,
        **options: Any,
    ) -> Any:
        """Return the same step with different options. See `step`. ``timeout=None`` removes the step's timeout."""
        given = {name: value for name, value in (("retries", retries), ("spill_dir", spill_dir)) if value is not None}
        if timeout is not ...:
            options["timeout"] = timeout
        other = copy.copy(self)
        other._apply_options(_check_options(given | options))
        return other

    def __call__(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Value:
        """Execute the step in this thread, or return its recorded result."""
        claim = self._claim_history_slot(args, kwargs, sys._getframe(1))
        is_async = inspect.iscoroutinefunction(self.function) or (running_loop() and _wraps_coroutine(self.function))
        result: Any
        if isinstance(claim, HistorySlot):
            call = InlineStepCall(self, claim, args, kwargs)
            result = call.call_async() if is_async else call.call()
        elif is_async:
            result = self._call_async(args, kwargs, claim)
        else:
            values = [each.result() if isinstance(each, StepResult) else each for each in args]
            keywords = {name: each.result() if isinstance(each, StepResult) else each for name, each in kwargs.items()}
            result = call_here(self.function, values, keywords, claim)
        return result  # type: ignore[no-any-return]

    async def _call_async(self, args: Any, kwargs: Any, this: ThisStep) -> Any:
        values = [await each if isinstance(each, StepResult) else each for each in args]
        keywords = {name: await each if isinstance(each, StepResult) else each for name, each in kwargs.items()}
        function: Any = self.function
        with CURRENT_WORKFLOW_SCOPE.set(this):
            return await function(*values, **keywords)

    def remote(self, *args: Any, **kwargs: Any) -> StepResult:
        """Start the step as a Ray task with a snapshot of its arguments, and return a future immediately.

        Futures from other `remote` calls may appear anywhere in the arguments. The step starts when they are ready.
        """
        claim = self._claim_history_slot(args, kwargs, sys._getframe(1))
        if isinstance(claim, HistorySlot):
            return call_remotely(self, claim, args, kwargs)
        step = copy.copy(self)
        step.spill_dir = step.timeout = None  # the result is not recorded, so nothing would delete its file
        return call_unrecorded(step, claim, args, kwargs)

    def _claim_history_slot(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], caller: FrameType
    ) -> HistorySlot | ThisStep:
        scope = current_step_scope(self.name)
        if isinstance(scope, ThisStep):
            return scope
        run, owner = scope.run, self.owner
        if self.is_local:
            run.classes.register_classes_of(self.function)
        if owner is not None:
            run.classes.register_classes_of(owner)
        receiver = NO_RECEIVER if owner is None else run.implicit_inputs.identify_self(owner, caller)
        return run.claim_history_slot(
            scope, self.name, args, kwargs, function=self.is_local and self.function, receiver=receiver
        )


def _wraps_coroutine(function: Callable[..., Any]) -> bool:
    return hasattr(function, "__wrapped__") and inspect.iscoroutinefunction(inspect.unwrap(function))


def current_step_scope(name: str) -> Branch | ThisStep:
    """Return where a step is being called: in a workflow's thread or task, or inside another step."""
    scope = CURRENT_WORKFLOW_SCOPE.get()
    if scope is None and workflow_runtime.runs:
        raise BadCall(
            f"cannot determine which run this thread's call to {name}() belongs to: use {name}.remote(...) to run it "
            "concurrently, or start the thread with asyncio.to_thread or contextvars.copy_context().run. "
            f"{name}.function(...) calls the plain function"
        )
    return scope or ThisStep("", name, 1, "flow:0")


@overload
def step[**Arguments, Value](
    function: Callable[Arguments, Value], **options: Any
) -> StepFunction[Arguments, Value]: ...
@overload
def step(
    *,
    retries: int = 0,
    spill_dir: Directory = None,
    timeout: Duration | None = None,
    non_retryable: Errors = (),
    max_attempts: int | None = None,
    interval_seconds: Duration | None = None,
    backoff_rate: float | None = None,
    **resources: Any,
) -> Callable[[Callable[Arguments, Value]], StepFunction[Arguments, Value]]: ...
@normalize_arguments
def step(
    function: Callable[..., Any] | None = None,
    *,
    retries: int = 0,
    spill_dir: Directory = None,
    timeout: Duration | None = None,
    non_retryable: Errors = (),
    max_attempts: int | None = None,
    interval_seconds: Duration | None = None,
    backoff_rate: float | None = None,
    **resources: Any,
) -> Any:
    """Mark a function as a workflow step (see `Flow`). A run executes it once and records its outcome.

    A plain call runs the step inline. ``fetch.remote(url)`` starts it as a Ray task and returns a future, which you can
    wait for with ``result()``, ``await`` or `rayraft.wait`. Outside a run, a step is an ordinary function.

    Exceptions are recorded just like results. A step whose process dies is executed again, which `this_step` reports.
    A remote step fails at its fourth crash, unless ``retries`` is higher, and a run after ten crashes at one step.

    Args:
        function: The function, if ``@rayraft.step`` is used without parentheses.
        retries: The number of retries after an exception.
        spill_dir: A directory shared by all machines, or an ``s3://``, ``gs://`` or ``az://`` URL. Results of 100 KiB
            or more are stored there as files and have no size limit. The files are removed when the run succeeds or is
            deleted.
        timeout: Seconds that each attempt may run before it fails with `StepTimeout`, which is retried like any other
            error.
        non_retryable: Exception classes that fail the step immediately, as `NonRetryableError` does.
        max_attempts: An alternative to ``retries``: the number of attempts, including the first.
        interval_seconds: The delay before the first retry. Default: no delay for two retries, then 0.25 s; or 1 s if
            ``backoff_rate`` is given.
        backoff_rate: The factor by which ``interval_seconds`` grows with each retry, up to ten minutes or
            ``interval_seconds``, whichever is longer. Default: 2.
        resources: Options for the Ray task, as in ``ray.remote``: ``num_cpus=4``, ``num_gpus=1``, ``resources={...}``.
    """
    given = {"spill_dir": spill_dir, "timeout": timeout, "non_retryable": non_retryable, "max_attempts": max_attempts}
    given |= {"interval_seconds": interval_seconds, "backoff_rate": backoff_rate}
    given = {name: value for name, value in given.items() if value is not None}
    options = _check_options(given | ({} if type(retries) is int and not retries else {"retries": retries}) | resources)

    def decorate(function: Callable[..., Any]) -> StepFunction[Any, Any]:
        if isinstance(function, StepFunction) or not hasattr(function, "__qualname__"):
            raise BadCall(f"@rayraft.step must decorate a function, not {function!r}")
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise BadCall(
                f"{function.__qualname__} is a generator, but a step's result is recorded as a whole: return a list"
            )
        return StepFunction(function, options)

    return decorate if function is None else decorate(function)


def _check_options(given: dict[str, Any]) -> dict[str, Any]:
    """Validate step options and return them in their stored form. Raise BadCall if they are invalid."""
    options = {**given}
    for name in options.keys() - {*STEP_OPTION_NAMES, *RAY_TASK_OPTION_NAMES}:
        similar = get_close_matches(name, [*STEP_OPTION_NAMES, *RAY_TASK_OPTION_NAMES], 1, 0.5)
        raise BadCall(
            f"a step has no option {name}={options[name]!r}{f' (did you mean {similar[0]}=?)' if similar else ''}. It "
            f"takes {'=, '.join(STEP_OPTION_NAMES)}=, and the options of its Ray task, such as num_cpus="
        )
    for name, least in (("retries", 0), ("max_attempts", 1)):
        if name in options and (not isinstance(options[name], int) or options[name] < least):
            raise BadCall(f"{name}= must be an integer of at least {least}, not {options[name]!r}")
    if "max_attempts" in options:
        if "retries" in options:
            raise BadCall("a step takes retries= or max_attempts=, not both: max_attempts is retries + 1")
        options["retries"] = options.pop("max_attempts") - 1
    for name, lowest in (("timeout", 0.001), ("interval_seconds", 0)):
        if options.get(name) is not None:
            options[name] = logged_duration(lowest, 1e9).check(f"{name}=", options[name])
    if (rate := options.get("backoff_rate")) is not None and (type(rate) not in (int, float) or not 1 <= rate <= 1000):
        raise BadCall(f"backoff_rate= must be a number from 1 to 1000, not {rate!r}")
    if "backoff_rate" in options:
        options.setdefault("interval_seconds", 1.0)
    if "non_retryable" in options:
        errors = options["non_retryable"]
        options["non_retryable"] = errors = tuple(errors) if isinstance(errors, Iterable) else (errors,)
        if not all(isinstance(each, type) and issubclass(each, BaseException) for each in errors):
            raise BadCall(f"non_retryable= takes exception classes, as `except` does, not {given['non_retryable']!r}")
    if (directory := options.get("spill_dir")) is not None:
        try:
            # A path becomes absolute because workers have different working directories.
            options["spill_dir"] = normalize_url(os.curdir if directory == "" else directory)
        except BadConfiguration as error:
            raise BadCall(f"spill_dir must be a directory path or an object storage URL: {error}") from None
        if IS_WINDOWS and not is_url(options["spill_dir"]):
            raise BadCall(
                f"spill_dir={directory!r} is a Windows path, which workers on Linux cannot read. Use an s3://, gs:// "
                "or az:// URL"
            )
    return options


def this_step() -> ThisStep:
    """Return information about the running step: its ``run``, its ``attempt`` and a ``fence``.

    ``attempt`` is greater than 1 if the step may have started before, because it failed or its process died. With
    ``ledger.options(fence=rayraft.this_step())``, other objects reject a worker that was presumed dead.
    """
    scope = CURRENT_WORKFLOW_SCOPE.get()
    if not isinstance(scope, ThisStep):
        raise BadCall("rayraft.this_step() must be called inside a function decorated with @rayraft.step")
    return scope


# --- waiting for multiple steps ---------------------------------------------------------------------------------------


def _as_futures(function: str, given: list[Any]) -> list[StepResult]:
    for each in given:
        if not isinstance(each, StepResult) and not hasattr(each, "_future"):
            advice = (
                ". To race a message or a sleep, write a coroutine and use asyncio.wait"
                if asyncio.iscoroutine(each)
                else ". For the calls of a handle, use rayraft.get or rayraft.wait_ready"
            )
            raise BadCall(f"rayraft.{function} takes futures from step.remote(...) or runs, not {each!r:.100}{advice}")
    futures = [each if isinstance(each, StepResult) else each._future() for each in given]
    for each in futures:
        each.mark_awaited()
    return futures


def wait(steps: Iterable[Any]) -> list[Any]:
    """Return the results of remote steps or runs, in the order of ``steps``, or raise the first error in that order."""
    given = [*steps]
    if given and all(getattr(type(each), "_only_waits", None) and each._only_waits for each in given):
        return given[0]._results(given)  # type: ignore[no-any-return]
    return [each.result() for each in _as_futures("wait", given)]


@normalize_arguments
def as_completed[Awaitable](steps: Iterable[Awaitable], timeout: Duration | None = None) -> Iterator[Awaitable]:
    """Yield remote steps or runs as they finish. A replay yields them in the same order.

    Raise TimeoutError if any are unfinished ``timeout`` seconds after this call. In a coroutine, use
    `asyncio.as_completed`, which also replays deterministically.
    """
    given = [*steps]
    positions = completion_order(_as_futures("as_completed", given), check_timeout(timeout))
    return (given[at] for at in positions)


@normalize_arguments
def wait_first[Awaitable](steps: Iterable[Awaitable], timeout: Duration | None = None) -> Awaitable:
    """Return the remote step or run that finishes first, with a result or an error. The others keep running.

    A replay returns the same one. Raise TimeoutError after ``timeout`` seconds.
    """
    if not (given := [*steps]):
        raise BadCall("rayraft.wait_first requires at least one remote step or run, but got none")
    return given[next(completion_order(_as_futures("wait_first", given), check_timeout(timeout)))]
