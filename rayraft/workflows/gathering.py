"""`rayraft.get` and `rayraft.wait_ready`: the equivalents of ``ray.get`` and ``ray.wait`` for ``.remote`` calls."""

import queue
import time
import weakref
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import islice
from math import inf
from numbers import Integral
from typing import Any, overload

from rayraft.client.process.interrupts import wait_for
from rayraft.client.references import ray_references
from rayraft.client.results import Packet, Result, unlogged
from rayraft.client.started import StartedCall, on_interrupt_of
from rayraft.errors import BadCall, BadConfiguration, CommandTimeout
from rayraft.util.lazy import load_if_ray_is_imported
from rayraft.util.parameters import NOT_NEGATIVE, Duration, normalize_arguments
from rayraft.workflows.effects.batches import BatchedResult
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE, Branch
from rayraft.workflows.engine.remote_calls import CallInRun
from rayraft.workflows.engine.results import RecordedResult, StepResult, completion_order
from rayraft.workflows.engine.runtime import workflow_runtime

# A future's callbacks cannot be removed, so each step gets only one, which completes a stand-in.
_stand_ins: weakref.WeakKeyDictionary[StepResult, Result] = weakref.WeakKeyDictionary()


@overload
def get[Value](results: Awaitable[Value], *, timeout: Duration | None = None) -> Value: ...
@overload
def get[Value](results: Iterable[Awaitable[Value]], *, timeout: Duration | None = None) -> list[Value]: ...
@normalize_arguments
def get(results: Any, *, timeout: Duration | None = None) -> Any:
    """Return the value of a ``.remote`` call, or the values of a list of calls in order, like ``ray.get``.

    The calls may be rayraft's, Ray's (``ObjectRef``) or both. Raise the first error in that order. After ``timeout``
    seconds in total, raise a CommandTimeout that is also Ray's GetTimeoutError, while the calls continue. Without a
    timeout, that of each call's handle applies.
    """
    load_if_ray_is_imported()
    if _is_result(results):
        return get([results], timeout=timeout)[0]
    limit = _check_limit(timeout)
    if _is_reference(results):
        _check_results("get", [results], takes_references=True)
        return ray_references.get(results, limit)
    given = _check_results("get", results, takes_references=True)
    if given and all(map(_is_reference, given)):
        return ray_references.get(given, limit)
    return _wait_interruptibly(_get_all, given, limit)


def _wait_interruptibly[Value](wait: Callable[..., Value], given: list[Any], *args: Any) -> Value:
    """Call ``wait``. After Ctrl-C or `ray.cancel`, withdraw the requests for locks and jobs among the calls."""
    withdrawals = on_interrupt_of(given)
    try:
        return wait(given, *args)
    except KeyboardInterrupt:
        for withdraw in withdrawals:
            withdraw()
        raise


def _get_all(given: list[Any], limit: float | None) -> list[Any]:
    deadline = None if limit is None else time.monotonic() + limit
    reference_types = {type(each) for each in _one_per_type(given) if _is_reference(each)}
    futures = [each for each in given if type(each) not in reference_types]
    _start(futures)
    pending: set[int] = set()
    if limit is not None:
        own = [at for at, each in enumerate(given) if type(each) not in reference_types]
        pending = {*own} - {own[at] for at in _ready_positions(futures, len(futures), limit)}
    has_primitives = StartedCall in map(type, futures)
    try:
        values = []
        for each in given[: min(pending, default=None)]:  # a timeout must not hide an error
            if type(each) in reference_types:
                values.append(_fetch(each, deadline))
            elif type(each) is StartedCall:
                each._block()  # its value stays unread, so that it can go back if another call fails
                values.append(each)
            else:
                values.append(each.result())
    except Exception:
        for each in futures:  # the first error stands for the others
            if isinstance(each, StepResult | CallInRun):
                each.mark_awaited()
            else:
                unlogged(each)
        raise
    if limit is not None and pending:
        raise _timeout_error(len(pending), limit)
    return [each.result() if type(each) is StartedCall else each for each in values] if has_primitives else values


@normalize_arguments
def wait_ready[Remote: Awaitable[Any]](
    results: Iterable[Remote],
    *,
    num_returns: int = 1,
    timeout: Duration | None = None,
    fetch_local: bool = True,
) -> tuple[list[Remote], list[Remote]]:
    """Wait until ``num_returns`` calls have completed, and return those and the others, like ``ray.wait``.

    Both lists keep the order of ``results``. A call that has failed is ready too.

    Args:
        results: Distinct results of ``.remote`` calls.
        num_returns: The maximum length of the first list.
        timeout: Seconds after which to return whatever is ready. Without it, CommandTimeout is raised if no call
            completes within the timeout of its handle.
        fetch_local: Ignored, because a reply always includes its value.
    """
    limit, given = _check_limit(timeout), _check_results("wait_ready", results)
    if not given:
        return [], []
    if len({*given}) < len(given):
        raise BadConfiguration("rayraft.wait_ready takes each result only once: remove the duplicates")
    if not (isinstance(num_returns, Integral) and 1 <= num_returns <= len(given)):
        raise BadConfiguration(f"num_returns must be an integer from 1 to {len(given)}, not {num_returns!r}")
    _start(given)
    ready = {*_wait_interruptibly(_ready_positions, given, num_returns, limit)}
    pending = [each for at, each in enumerate(given) if at not in ready]
    return [given[at] for at in sorted(ready)], pending


def _check_limit(timeout: Duration | None) -> float | None:
    return None if timeout is None else float(NOT_NEGATIVE.check("timeout", timeout))


def _is_result(item: Any) -> bool:
    return callable(getattr(type(item), "_parts", None)) or isinstance(item, StepResult | CallInRun)


def _is_reference(item: Any) -> bool:
    return isinstance(item, ray_references.types)


def _fetch(reference: Any, deadline: float | None) -> Any:
    return ray_references.get(reference, None if deadline is None else max(0.0, deadline - time.monotonic()))


def _check_results(function: str, results: Any, *, takes_references: bool = False) -> list[Any]:
    if not isinstance(results, Iterable):
        raise BadCall(f"rayraft.{function} takes a list of results of rayraft's .remote calls, not {results!r:.100}")
    given, in_workflow = [*results], isinstance(CURRENT_WORKFLOW_SCOPE.get(), Branch)
    for each in _one_per_type(given):
        if not (_is_result(each) or (takes_references and _is_reference(each))):
            raise BadCall(
                f"rayraft.{function} takes results of rayraft's .remote calls, not {each!r:.100}. Use rayraft.get or "
                "ray.wait for an ObjectRef, and rayraft.wait for runs"
            )
        if in_workflow and not isinstance(each, RecordedResult | BatchedResult | CallInRun):
            raise BadCall(
                f"in a workflow function, rayraft.{function} takes only remote steps and recorded calls, because a "
                f"replay could not repeat the wait for {each!r:.100}. Move that call into a step, or await it"
            )
    return given


def _one_per_type(items: list[Any]) -> Iterable[Any]:
    """Return an item of each type. Calling `isinstance` for all of them would slow down pipelined calls."""
    return dict(zip(map(type, items), items, strict=True)).values()


def _start(results: list[Any]) -> None:
    if any(isinstance(each, CallInRun) for each in _one_per_type(results)):
        for each in results:
            if isinstance(each, CallInRun):
                each.start_waiting()


def _parts_of(future: Any) -> Iterable[Result]:
    """Return the results that must all complete before a future is ready."""
    if not isinstance(future, StepResult):
        return future._parts()  # type: ignore[no-any-return]
    if future not in _stand_ins:
        _stand_ins[future] = (packet := Packet()).add(b"step", inf)
        future.completion().add_done_callback(lambda _: packet.complete(None))
    return (_stand_ins[future],)


def _ready_positions(futures: list[Any], count: int, limit: float | None) -> list[int]:
    """Return the positions of ``count`` completed futures, or of fewer after ``limit`` seconds."""
    futures = [each.future() if isinstance(each, CallInRun) else each for each in futures]
    if isinstance(CURRENT_WORKFLOW_SCOPE.get(), Branch):  # a replay must get the same answer
        ready = [at for at, each in enumerate(futures) if isinstance(each, BatchedResult)][:count]
        others = [at for at, each in enumerate(futures) if not isinstance(each, BatchedResult)]
        order = completion_order([futures[at] for at in others], limit)
        with suppress(TimeoutError):
            ready.extend(others[at] for at in islice(order, count - len(ready)))
        return ready
    ready = [*islice((at for at, each in enumerate(futures) if each.done()), count)]
    return ready if len(ready) == count else _wait_for_packets(futures, count, limit)


def _wait_for_packets(futures: list[Any], count: int, limit: float | None) -> list[int]:
    ready, missing, patience = list[int](), [0] * len(futures), 0.0
    positions: dict[Packet, list[tuple[int, int]]] = {}
    for at, future in enumerate(futures):
        for part in _parts_of(future):
            part._packet.check_sent()
            positions.setdefault(part._packet, []).append((at, part._position))
            missing[at] += 1
            patience = max(patience, part._longest_wait())
    completed: queue.SimpleQueue[Packet] = queue.SimpleQueue()

    def take(seconds: float) -> bool:
        try:
            packet = completed.get(timeout=seconds)
        except queue.Empty:
            return False
        for at, position in positions.pop(packet, ()):
            if not packet.done and position not in packet.aborted:
                positions.setdefault(packet, []).append((at, position))
                continue
            missing[at] -= 1
            if not missing[at]:
                ready.append(at)
        return True

    has_steps = any(isinstance(each, StepResult) for each in futures)  # they may need this task's CPUs
    wait, start = workflow_runtime.backend.wait_for_remote_steps if has_steps else wait_for, time.monotonic()
    try:
        for packet in positions:
            packet.subscribe(completed)
        while len(ready) < count:
            if not wait(take, patience if limit is None else max(0.0, start + limit - time.monotonic())):
                if limit is None:
                    raise _timeout_error(len(futures) - len(ready), patience)
                break
    finally:
        for packet in positions:
            packet.unsubscribe(completed)
    return ready[:count]


def _timeout_error(count: int, seconds: float) -> CommandTimeout:
    in_workflow = isinstance(CURRENT_WORKFLOW_SCOPE.get(), Branch)  # a replay must take the same `except` clause
    kind = CommandTimeout if in_workflow else ray_references.timeout_error
    return kind(
        f"{count} of the calls did not complete within {seconds:g} s. They may still take effect: wait again, or check "
        "cluster.status()",
        outcome_known=False,
    )
