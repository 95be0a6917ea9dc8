"""Workflow steps as Ray tasks."""

from __future__ import annotations

import asyncio
from typing import Any

import ray
from ray.exceptions import RayError, RayTaskError

from rayraft.coordination.journal import ThisStep
from rayraft.coordination.outcomes import RemoteTraceback, pack_error, traceback_of, unpack
from rayraft.coordination.steps import StepFunction, launch_here
from rayraft.errors import FlowStopped
from rayraft.ray.context import ray_is_up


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
