"""Edits around messages, sleeps and children."""

import asyncio
from typing import Any

import pytest

from rayraft import Flow, FlowStopped, patched, receive, sleep
from rayraft.client.handle import Handle
from tests.workflows.support import anew, coord, do, drain, flow, kept, log, pay, serve  # noqa: F401

# ruff: noqa: F811

ADDED: dict[str, Any] = {
    "send": lambda: flow("sink").send("new"),
    "start": lambda: flow("child", do, "child").start(),
    "result": lambda: flow("child", do, "child").result(),
    "sleep": lambda: sleep(1000),
    "receive": lambda: receive(),
    "async send": lambda: flow("sink").send.remote("new"),
    "async start": lambda: flow("child", do, "child").start.remote(),
    "async receive": lambda: receive.remote(),
}


def order(added: str) -> Any:
    async def main() -> Any:
        if added and asyncio.iscoroutine(call := ADDED[added]()):
            await call
        await asyncio.gather(pay("async"))
        return await receive.remote()

    return main


@pytest.mark.parametrize("added", ADDED)
def test_call_added_by_an_edit_stops_the_replay_without_side_effects(coord: Handle, added: str) -> None:
    Flow(coord, "sink", receive).start()
    run = Flow(coord, "main", order("")).start()
    drain(coord)
    Flow(coord, "main", order(added)).start()
    run.send("shipped")
    with pytest.raises(FlowStopped, match="without reaching it"):
        serve(coord)
    assert {name: status["state"] for name, status in coord.runs("").items()} == {"sink": "resting", "main": "failed"}
    assert sorted(log) == ["gift", "visa"]


@pytest.mark.parametrize("wait", ["receive", "child"])
def test_patch_check_is_false_before_the_wait_an_old_run_is_suspended_in_and_true_after(
    coord: Handle, wait: str
) -> None:
    def version(is_new: bool) -> Any:
        def main() -> Any:
            child = flow("child", receive).start() if wait == "child" else None
            before = is_new and patched("before")
            receive() if child is None else child.result()
            return before, is_new and patched("after")

        return main

    Flow(coord, "main", version(False)).start()
    drain(coord)
    run = Flow(coord, "main", version(True)).start()
    Flow(coord, "child" if wait == "child" else "main").send("go")
    drain(coord)
    assert run.result() == (False, True)
