"""`rayraft.now`, `after` and `cancel` outside of a group, and in what decides whether a class is deterministic."""

import os
import time

import pytest

import rayraft
from rayraft.errors import BadCall, StateDiverged, UpgradeFailed
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.wire.requests import pack_calls


class Lease:
    def __init__(self) -> None:
        self.begun = rayraft.now()
        self.holder = ""

    @rayraft.command
    def take(self, who: str) -> float:
        self.holder = who
        rayraft.after(10, self.end, who)
        return rayraft.now()

    def end(self, who: str) -> None:
        if self.holder == who:
            self.holder = ""


class Unrepeatable(Lease):
    @rayraft.command
    def take(self, who: str) -> float:
        self.holder = f"{who} in process {os.getpid()}"
        return 0.0


class OrdersTooEarly(Lease):
    def __init__(self) -> None:
        super().__init__()
        rayraft.after(1, self.end, "nobody")


class WithoutEnd:
    def __init__(self) -> None:
        self.holder = ""

    @rayraft.command
    def take(self, who: str) -> None:
        self.holder = who


def test_class_using_now_and_after_works_outside_a_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "time", None)  # other tests have made nodes in this process
    lease = Lease()
    assert lease.take("ann") == pytest.approx(time.time(), abs=60)
    assert lease.holder == "ann"


@pytest.mark.long
def test_class_using_now_and_after_passes_the_determinism_check() -> None:
    rayraft.check_determinism(Lease, [("take", ("ann",)), ("take", ("bob",))])
    assert APPLY_CONTEXT.time is None  # this process is in no group
    with pytest.raises(StateDiverged, match="call 1 of 1"):
        rayraft.check_determinism(Unrepeatable, [("take", ("ann",))])


def test_scheduling_a_timer_in_the_constructor_is_rejected() -> None:
    assert ObjectMachine(Lease)._object.begun == 0
    with pytest.raises(BadCall, match="not from a query or __init__"):
        ObjectMachine(OrdersTooEarly)


@pytest.mark.parametrize(
    ("seconds", "method", "problem"),
    [
        (-1, Lease().end, "non-negative number"),
        (float("nan"), Lease().end, "non-negative number"),
        ("soon", Lease().end, "non-negative number"),
        (1, print, "a bound method of the object"),
    ],
)
def test_invalid_timer_delay_or_callback_raises_with_an_explanation(
    seconds: float, method: object, problem: str
) -> None:
    with pytest.raises(BadCall, match=problem):
        rayraft.after(seconds, method)  # type: ignore[arg-type]


def test_upgrade_that_removes_a_method_with_pending_timers_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "time", 5_000)  # as on a node
    machine = ObjectMachine(Lease)
    machine.apply(pack_calls([encode_call("take", ("ann",), {})]))
    [result] = decode_results(
        machine.apply(pack_calls([encode_call(UPGRADE_COMMAND, (0, pack_class(WithoutEnd)), {})]))
    )
    with pytest.raises(UpgradeFailed, match="scheduled calls of end,"):
        unwrap_result(result)
    assert machine.cls is Lease
