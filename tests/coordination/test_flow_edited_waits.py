"""Edits around messages, sleeps and children."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from rayraft import Flow, FlowStopped, patched, receive, sleep
from rayraft.client.handle import Handle
from tests.coordination.test_flow_edits import pay
from tests.coordination.test_flow_lifecycle import coord, drain, flow  # noqa: F401
from tests.coordination.test_flows import anew, do, kept, log, serve  # noqa: F401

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
def test_an_added_call_has_no_effect_before_the_run_stops(coord: Handle, added: str) -> None:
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
def test_patched_is_false_before_a_pending_wait(coord: Handle, wait: str) -> None:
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
