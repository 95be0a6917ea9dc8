"""Remote step calls: captured in the workflow's process and executed in another."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from types import FunctionType
from typing import TYPE_CHECKING, Any, NamedTuple

from rayraft.client.interception import register_trampoline
from rayraft.client.waiting import run_in_thread
from rayraft.coordination.workflow_scope import StopExecution, ThisStep
from rayraft.errors import BadCall, StepTimeout
from rayraft.machine.pickling import cloudpickle_private
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.machine.pickling.by_value import pickling_by_value
from rayraft.workflows.engine.backend import WorkflowBackend
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE, Branch
from rayraft.workflows.engine.frames import entry_point
from rayraft.workflows.engine.results import StepResult
from rayraft.workflows.engine.runtime import workflow_runtime
from rayraft.workflows.formats.step_keys import LegacyStepKeys
from rayraft.workflows.outcomes import Outcome, pack, pack_error, traceback_of, unpack, with_remote_traceback
from rayraft.workflows.values.classes import Classes, ClassPickler, external
from rayraft.workflows.values.code import ModuleGlobals

if TYPE_CHECKING:
    from rayraft.workflows.steps import StepFunction

register_trampoline(__name__)  # the function that `call_here` calls may be a handle's method


@entry_point
def call_here(function: Callable[..., Any], args: Any, kwargs: Any, scope: Branch | ThisStep) -> Any:
    """Call a function or a coroutine function in this thread, as a run or as a step. Return its result."""
    with CURRENT_WORKFLOW_SCOPE.set(scope):
        result = function(*args, **kwargs)
        if type(result) in PLAIN_TYPES or not inspect.isawaitable(result):
            return result
        if asyncio._get_running_loop() is None:
            return asyncio.run(_await_result(result))
        # A loop is already running, as in a notebook cell.
        CURRENT_WORKFLOW_SCOPE.set(scope if isinstance(scope, ThisStep) else scope.release_to_next_thread())
        return run_in_thread(lambda: asyncio.run(_await_result(result))).with_timeout(None).result()


async def _await_result(awaitable: Awaitable[Any]) -> Any:
    if isinstance(CURRENT_WORKFLOW_SCOPE.get(), Branch):
        LegacyStepKeys.adopt_current_task()
    return await awaitable


def attempt_in_this_thread(function: Callable[..., Any], args: Any, kwargs: Any, this: ThisStep) -> Outcome:
    try:
        return Outcome(call_here(function, args, kwargs, this))
    except StopExecution:
        raise
    except BaseException as error:
        return Outcome(error=error)


def timed_out(this: ThisStep, timeout: float | None) -> StepTimeout:
    return StepTimeout(f"attempt {this.attempt} of {this.call} exceeded its timeout of {timeout:g} s")


class Boxed(NamedTuple):
    """An argument that the cluster resolves to its value, as Ray does with a top-level object reference."""

    reference: Any


class RemoteCall(NamedTuple):
    """A step with its arguments, as they were when `remote` was called."""

    step: StepFunction[Any, Any]
    classes: Classes
    function: bytes  # empty without a cluster
    arguments: bytes | tuple[Any, Any]  # not pickled if that is impossible and there is no cluster
    externals: list[Any]  # out-of-band objects: other steps' futures, and values that the cluster serializes

    @classmethod
    def capture(
        cls,
        step: StepFunction[Any, Any],
        args: Any,
        kwargs: Any,
        classes: Classes,
        backend: WorkflowBackend,
    ) -> RemoteCall:
        externals: list[Any] = []
        is_remote = backend.has_cluster()
        target: Any = step.function
        # Pass ``self`` as an argument, so that no task sees another task's changes to it.
        if is_remote and step.owner is not None:
            target, args = target.__func__, (step.owner, *args)
        boxed = [_box(each) for each in args], {name: _box(each) for name, each in kwargs.items()}
        try:
            function = _pickle_code(target, classes, externals, is_argument=False) if is_remote else b""
            arguments: Any = _pickle_code(boxed, classes, externals, is_argument=True)
        except Exception as error:
            if is_remote:
                raise BadCall(
                    f"{step.name}.remote(...) cannot send the step or its arguments to another process: {error}. "
                    "Create locks, files and connections inside the step, or call the step directly"
                ) from error
            function, arguments = b"", (args, kwargs)
            externals = [each for each in (*args, *kwargs.values()) if isinstance(each, StepResult)]
        return cls(step, classes, _intern_function(function), arguments, externals)

    @property
    def dependencies(self) -> list[StepResult]:
        return [each for each in self.externals if isinstance(each, StepResult)]

    def with_results(self, stored: dict[StepResult, bytes]) -> RemoteCall:
        if not isinstance(self.arguments, bytes):
            with self.classes.active():
                values = {id(result): unpack(data) for result, data in stored.items()}
            args, kwargs = self.arguments
            args = [values.get(id(each), each) for each in args]
            return self._replace(arguments=(args, {name: values.get(id(each), each) for name, each in kwargs.items()}))
        return self._replace(externals=[stored[x] if isinstance(x, StepResult) else x for x in self.externals])

    def outcome(self, data: bytes, trace: str) -> Outcome:
        """Convert the return value of `perform` to an `Outcome`."""
        if not trace:
            return Outcome(data=data)
        with self.classes.active():
            return Outcome(error=with_remote_traceback(unpack(data), trace), data=data)


def _box(argument: Any) -> Any:
    is_object_reference = isinstance(argument, workflow_runtime.backend.reference_types[:1])
    return Boxed(argument) if is_object_reference else argument


@lru_cache(maxsize=8)
def _intern_function(function: bytes) -> bytes:
    """Intern a pickled function, so that all pending calls to an unchanged step share one copy."""
    return function


def _pickle_code(value: Any, classes: Classes, externals: list[Any], *, is_argument: bool) -> bytes:
    """Pickle a step or its arguments. If that fails, let the step's process import the globals that they use."""
    count = len(externals)
    with suppress(Exception), pickling_by_value(classes.copied_modules):
        return _CallPickler(classes, externals, None, is_argument=is_argument).dumps(value)
    del externals[count:]
    return _CallPickler(classes, externals, ModuleGlobals(()), is_argument=is_argument).dumps(value)


class _CallPickler(ClassPickler):
    def __init__(
        self, classes: Classes, externals: list[Any], shared: ModuleGlobals | None, *, is_argument: bool
    ) -> None:
        super().__init__(classes, registers=True)
        self._externals, self._shared, self._is_argument = externals, shared, is_argument

    def reducer_override(self, obj: Any) -> Any:
        is_external = isinstance(obj, (StepResult, Boxed))
        passed = obj if is_external else workflow_runtime.backend.pass_out_of_band(obj, self._is_argument)
        if passed is None:
            reduced = super().reducer_override(obj)
            if self._shared is None or type(obj) is not FunctionType or reduced is NotImplemented:
                return reduced
            return reduced if self._classes.private_name_of(obj) else self._shared.reduce_function(obj, reduced)
        self._externals.append(passed)
        return external, (len(self._externals) - 1,)


# --- in the step's process --------------------------------------------------------------------------------------------


@lru_cache(maxsize=32)
def _load_function(data: bytes, modules: str) -> tuple[Callable[..., Any], Classes] | None:
    """Load a step once per process, so that it can cache a model in its globals.

    Return None if the step captures a run's variables.
    """
    classes = Classes()
    function = classes.load_code(data)
    cells = getattr(function, "__closure__", None) or ()
    captures_variables = not all(callable(cloudpickle_private.get_cell_contents(cell)) for cell in cells)
    return None if captures_variables else (function, classes)


def perform(
    this: ThisStep,
    function: bytes | Callable[..., Any],
    arguments: bytes | tuple[Any, Any],
    externals: Sequence[Any],
    spill_dir: str | None,
    *,
    classes: Classes | None = None,
    modules: str = "",
    attempt: Callable[..., Outcome] = attempt_in_this_thread,
) -> tuple[bytes, str]:
    """Run a step. Return its serialized result or error, and the error's traceback.

    Each external is either the stored result of another step or a list that contains one value.
    """
    own = classes or Classes()

    def resolve(index: int) -> Any:
        with own.active():
            return unpack(each) if isinstance(each := externals[index], bytes) else each[0]

    try:
        if isinstance(function, bytes):
            try:
                cached = _load_function(function, modules)
            except LookupError:  # the function refers to externals, which differ between calls
                cached = None
            own = own if cached is None else cached[1].copy()
            function = own.load_code(function, resolve) if cached is None else cached[0]
        args, kwargs = own.load_code(arguments, resolve) if isinstance(arguments, bytes) else arguments
        with own.active():
            value = attempt(function, args, kwargs, this).get()
        return pack(this.call, value, spill_dir, lambda value: own.dumps(value, portable=True)), ""
    except KeyboardInterrupt:  # the task was cancelled
        raise
    except BaseException as error:
        with own.active():
            return pack_error(error, lambda value: own.dumps(value, portable=True)), traceback_of(error) or "\n"


async def launch_step(call: RemoteCall, this: ThisStep) -> Outcome:
    """Run a step in the cluster, or in a thread if there is no cluster."""
    if call.function:
        return await workflow_runtime.backend.launch_step(call, this)
    step = call.step
    args = this, step.function, call.arguments, call.externals, step.spill_dir
    done = run_in_thread(lambda: perform(*args, classes=call.classes))
    try:
        return call.outcome(*await done.with_timeout(step.timeout))
    except TimeoutError:
        return Outcome(error=timed_out(this, step.timeout))
    except KeyboardInterrupt as error:  # it would stop the background loop
        return Outcome(error=error)
