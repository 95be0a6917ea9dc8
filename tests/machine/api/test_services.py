"""What commands use beside the object: it is replicated, and older data stays as it was."""

from typing import Any

import pytest

import rayraft
from rayraft.errors import BadCall
from rayraft.machine.api import change_feed, services
from rayraft.machine.api.change_feed import ChangeFeed, decode_value, encode_value
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import decode_results, encode_call, encode_fenced, unwrap_result
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.timer_calls import FIRE_TIMER_COMMAND
from rayraft.machine.wire.requests import pack_calls
from tests.machine.support import ask, restored, run, saved


class Desk:
    """Notes who sits at it."""

    def __init__(self) -> None:
        self.who: dict[str, int] = {}
        self.tokens: list[int] = []

    @rayraft.command
    def sit(self, process: str) -> int:
        self.who[process] = rayraft.on_process_exit(process, self.stand_up, process)
        rayraft.emit(process, "sits")
        return self.who[process]

    @rayraft.command
    def leave(self, process: str) -> bool:
        return rayraft.cancel(self.who.pop(process))

    @rayraft.command(atomic=True)
    def sit_and_fall(self, process: str) -> None:
        self.sit(process)
        self.token()
        raise RuntimeError

    @rayraft.command
    def token(self) -> int:
        self.tokens.append(rayraft.new_token())
        return self.tokens[-1]

    @rayraft.query
    def emit_in_a_query(self) -> None:
        rayraft.emit("a")

    def stand_up(self, process: str) -> None:
        del self.who[process]
        rayraft.emit(process)


@pytest.fixture(autouse=True)
def on_a_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "time", 5_000)
    monkeypatch.setattr(APPLY_CONTEXT, "bootstrap_time", 1)


def events(machine: ObjectMachine) -> list[tuple[int, str, Any]]:
    found = machine.services.feed.events_after(0)
    return [(number, topic, None if data is None else decode_value(data)) for number, topic, data in found]


def test_process_exit_callback_runs_when_its_timer_command_is_applied() -> None:
    machine = ObjectMachine(Desk)
    number = run(machine, "sit", "ann")
    run(machine, "sit", "bob")
    assert run(machine, "leave", "bob")
    assert machine.services.timers.timer_ids_for_exited_processes(["ann", "bob", "cid"]) == [number]
    machine.apply(pack_calls([encode_call(FIRE_TIMER_COMMAND, (number,), {})]))
    assert machine.services.timers.timer_ids_for_exited_processes(["ann"]) == []
    assert events(machine) == [(1, "ann", "sits"), (2, "bob", "sits"), (3, "ann", None)]
    machine.services.check()


def test_snapshot_preserves_timers_events_tokens_and_fences() -> None:
    machine = ObjectMachine(Desk)
    run(machine, "sit", "ann")
    first = run(machine, "token")
    machine.apply(pack_calls([encode_fenced("lock", 9, encode_call("token", (), {}))]))
    other = restored(Desk, saved(machine))
    other.services.check()
    assert other.digest() == machine.digest()
    assert events(other) == events(machine)
    assert run(other, "token") == run(machine, "token") == first + 2
    [refused] = decode_results(other.apply(pack_calls([encode_fenced("lock", 8, encode_call("token", (), {}))])))
    with pytest.raises(rayraft.StaleFence):
        unwrap_result(refused)


def test_rolled_back_command_leaves_no_events_timers_or_tokens() -> None:
    machine = ObjectMachine(Desk)
    run(machine, "sit", "ann")
    before = machine.digest()
    with pytest.raises(RuntimeError):
        run(machine, "sit_and_fall", "bob")
    assert machine.digest() == before
    machine.services.check()


def test_fenced_call_cannot_invoke_internal_or_undecorated_methods() -> None:
    machine = ObjectMachine(Desk)
    for call in (encode_call("stand_up", ("ann",), {}), encode_call(FIRE_TIMER_COMMAND, (1,), {})):
        [refused] = decode_results(machine.apply(pack_calls([encode_fenced("lock", 1, call)])))
        with pytest.raises(BadCall, match="no command or query"):
            unwrap_result(refused)


def test_change_feed_is_trimmed_to_its_byte_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_feed, "MAX_RETAINED_BYTES", 100)
    found = ChangeFeed()
    for number in range(10):
        found.add(str(number), bytes(30))
    found.trim()
    assert (found.first_event_number, found.last_event_number, found.retained_bytes) == (8, 10, 90)
    found.add("large", bytes(1_000))
    found.trim()
    assert [number for number, _, _ in found.events_after(0)] == [11]
    found.check()


def test_change_feed_keeps_a_deleted_value_as_long_as_its_delete_event(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_feed, "MAX_RETAINED_BYTES", 100)
    found = ChangeFeed()
    for topic, old in (("a", bytes(40)), ("b", None), ("c", bytes(40)), ("d", bytes(40))):
        found.add_deletion(topic, old)
    found.truncate(3)
    assert found.deleted_values == {1: bytes(40), 3: bytes(40)}
    found.add("e", bytes(50))
    found.trim()
    found.check()
    assert (found.first_event_number, found.deleted_values, found.retained_bytes) == (2, {3: bytes(40)}, 90)


def test_snapshot_preserves_deleted_values_in_the_change_feed() -> None:
    one, other = services.Services(), services.Services()
    one.feed.add_deletion("a", None)
    assert one.wrap_for_snapshot("state").used.keys() == {"feed"}, "as without old values"
    one.feed.add_deletion("b", encode_value(["old"]))
    assert other.unwrap_snapshot(one.wrap_for_snapshot("state")) == "state"
    other.check()
    assert {number: decode_value(data) for number, data in other.feed.deleted_values.items()} == {2: ["old"]}


def test_invalid_emit_or_exit_callback_raises_with_an_explanation() -> None:
    machine = ObjectMachine(Desk)
    with pytest.raises(BadCall, match="from a command, not from a query"):
        ask(machine, "emit_in_a_query")
    with pytest.raises(BadCall, match="a string and at most one value"):
        rayraft.emit("a", 1, 2)
    with pytest.raises(BadCall, match="old= only for a deletion"):
        rayraft.emit("a", 1, old=2)
    with pytest.raises(BadCall, match=r"this_process\(\)"):
        rayraft.on_process_exit(7, Desk().stand_up)  # type: ignore[arg-type]


@pytest.mark.long
def test_class_using_events_tokens_and_exit_callbacks_works_outside_a_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "time", None)
    desk = Desk()
    assert desk.sit(rayraft.this_process()) == 0
    assert desk.token() < desk.token()
    rayraft.check_determinism(Desk, [("sit", ("ann",)), ("leave", ("ann",))])
