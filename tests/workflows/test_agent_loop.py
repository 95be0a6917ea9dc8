"""A workflow that passes its growing conversation to a step in each iteration."""

from __future__ import annotations

from typing import Any

import pytest

from rayraft import Flow, FlowStopped, step
from rayraft.machine.hashing import digest
from tests.coordination.support import Processes
from tests.workflows.support import anew, crash, do, log  # noqa: F401

STEPS = 150


@step
def ask(messages: list[dict[str, str]]) -> dict[str, str]:
    messages.append({"role": "assistant", "content": str(log.do(len(messages)))})
    if len(messages) == STEPS - 5:
        messages[3]["content"] = "summarized"
    return messages[0]


def agent(edited_at: int = -1) -> list[dict[str, str]]:
    messages: list[dict[str, str]] = []
    for number in range(STEPS):
        if number == edited_at:
            messages[1]["content"] = "edited"
        assert ask(messages) is messages[0]
    do("end")
    return messages


def test_replay_of_a_growing_conversation_hashes_messages_in_linear_time(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, coord = processes.new()
    crash(run := Flow(coord, "agent", agent), before="end")
    hashed: list[Any] = []
    original = digest._hash_compound

    def hash_compound(hasher: Any, value: Any, walk: Any) -> None:
        hashed.append(type(value))
        original(hasher, value, walk)

    monkeypatch.setattr(digest, "_hash_compound", hash_compound)
    contents = [message["content"] for message in run.result()]
    assert contents == ["summarized" if number == 3 else str(number) for number in range(STEPS)]
    assert log == [*range(STEPS), "end"]
    assert hashed.count(dict) < 3 * STEPS


def test_changing_an_earlier_message_in_a_step_argument_stops_the_workflow_replay(processes: Processes) -> None:
    _, coord = processes.new()
    crash(Flow(coord, "agent", agent), before="end")
    with pytest.raises(FlowStopped, match="step 141 "):
        Flow(coord, "agent", agent, 140).result()
