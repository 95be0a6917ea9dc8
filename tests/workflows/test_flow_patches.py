"""`rayraft.patched` in a run that has failed and cleaned up."""

import asyncio
from contextlib import ExitStack
from typing import Any

import pytest

from rayraft import Flow, patched, step
from rayraft.client.handle import Handle
from tests.workflows.support import anew, coord, do, do_async, kept, log  # noqa: F401

# ruff: noqa: F811


def check() -> None:
    if "fixed" not in log:
        raise KeyError("broken")


def body(fails_in: str) -> Any:
    is_new = "fixed" in log
    passed = is_new and patched("passed")
    do("a")
    step(check)() if fails_in == "step" else check()
    return passed, is_new and patched("unreached") and do("new")


def in_finally(fails_in: str) -> Any:
    try:
        return body(fails_in)
    finally:
        do("cleanup")


def in_exit(fails_in: str) -> Any:
    with ExitStack() as stack:
        stack.callback(do, "cleanup")
        return body(fails_in)


async def in_parent_task(fails_in: str) -> Any:
    async def work() -> Any:
        return body(fails_in)

    try:
        return await asyncio.create_task(work())
    finally:
        await do_async("cleanup")


async def in_new_task(fails_in: str) -> Any:
    try:
        return body(fails_in)
    finally:
        await asyncio.gather(do_async("cleanup"))


async def in_sibling_task(fails_in: str) -> Any:
    async def sibling() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await do_async("cleanup")

    task = asyncio.create_task(sibling())
    await asyncio.sleep(0)
    answers = body(fails_in)
    task.cancel()
    await asyncio.wait([task])
    return answers


@pytest.mark.parametrize("fails_in", ["step", "workflow"])
@pytest.mark.parametrize("main", [in_finally, in_exit, in_parent_task, in_new_task, in_sibling_task])
def test_patch_check_is_true_at_a_point_that_a_failure_skipped(coord: Handle, main: Any, fails_in: str) -> None:
    for _ in range(2):
        with pytest.raises(KeyError):
            Flow(coord, "main", main, fails_in).result()
    log.append("fixed")
    Flow(coord, "main").retry()
    assert Flow(coord, "main", main, fails_in).result() == (False, "new")
    assert log == ["a", "cleanup", "fixed", "new"]
