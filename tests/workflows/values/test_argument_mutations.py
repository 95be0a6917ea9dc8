"""An edit deep inside a step's argument changes the call's hash, and is recorded as a mutation."""

import dataclasses
import enum
from typing import Any

import pytest

from rayraft.workflows.values.call_identity import ImplicitStepInputs, call_hash
from rayraft.workflows.values.mutations import ArgumentMutationTracker


class Role(str, enum.Enum):
    USER = "user"


@dataclasses.dataclass
class Message:
    role: Any
    content: Any


@dataclasses.dataclass(slots=True)
class Slotted:
    role: Any
    content: Any


class Key(str):
    """It equals a plain string, but is hashed differently."""


def track(argument: Any) -> tuple[bytes, ArgumentMutationTracker]:
    hashed = call_hash("ask", (argument,), {})
    return hashed.hash, ArgumentMutationTracker(hashed.hashed_arguments, [argument], set(), snapshots=True)


def conversation(length: int) -> list[Any]:
    return [{"role": "user", "content": f"message {number}"} for number in range(length)]


@pytest.mark.parametrize(
    ("items", "change"),
    [
        ([{"a": 1}], lambda item: item.update(a=True)),
        ([{"a": "user"}], lambda item: item.update(a=Role.USER)),
        ([{"a": 1, "b": 1}], lambda item: item.update(a=item.pop("a"))),
        ([{"a": 1}], lambda item: item.update({Key("a"): item.pop("a")})),
        ([{"a": 1, "b": 2}, {}], lambda item, empty: empty.update(b=item.pop("b"))),
        ([[1], []], lambda item, empty: empty.append(item.pop())),
        ([Message(1, 1)], lambda item: setattr(item, "__dict__", {"role": 2})),
        ([Slotted(1, 1)], lambda item: delattr(item, "role")),
        ([[bytearray(1)]], lambda item: item[0].append(1)),
        ([[]], lambda item: item.append(item)),
    ],
)
def test_editing_an_item_of_a_step_argument_changes_its_hash(items: list[Any], change: Any) -> None:
    before, tracker = track(messages := [*conversation(20), *items])
    change(*items)
    assert tracker.changes()
    assert before != track(messages)[0]


def test_object_shared_by_two_steps_is_detected_inside_a_list() -> None:
    messages, inputs = conversation(20), ImplicitStepInputs()
    whole, part, unrelated = (track(each)[1] for each in (messages, messages[3], {"role": "user"}))
    for first, second in ((whole, part), (part, whole)):
        with inputs.track_shared_objects(first):
            assert inputs.is_shared(second)
            assert not inputs.is_shared(unrelated)
        assert not inputs.is_shared(second)
    assert id(messages[3]) in whole.object_ids
