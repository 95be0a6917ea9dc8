"""A workflow that passes its growing conversation to a step in each iteration."""

import pytest

from rayraft import Flow, FlowStopped, step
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


def test_replay_of_a_growing_conversation_repeats_the_edits_of_its_steps(processes: Processes) -> None:
    _, coord = processes.new()
    crash(run := Flow(coord, "agent", agent), before="end")
    contents = [message["content"] for message in run.result()]
    assert contents == ["summarized" if number == 3 else str(number) for number in range(STEPS)]
    assert log == [*range(STEPS), "end"]


def test_changing_an_earlier_message_in_a_step_argument_stops_the_workflow_replay(processes: Processes) -> None:
    _, coord = processes.new()
    crash(Flow(coord, "agent", agent), before="end")
    with pytest.raises(FlowStopped, match="step 141 "):
        Flow(coord, "agent", agent, 140).result()
