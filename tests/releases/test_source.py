"""Code that was stored with its source runs on any version of Python, without its program, Ray or RocksDB."""

import dataclasses
import io
import linecache
import lzma
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import decode_results, encode_call, format_traceback, unwrap_result
from rayraft.machine.code.classes import load_initial_class
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling.arguments import pickle_value
from rayraft.machine.pickling.bytecode import guarded_loads
from rayraft.machine.pickling.unpickling import loads_result
from rayraft.machine.wire.requests import MISSING_CODE_RULES, pack_calls
from tests.machine.support import saved
from tests.model.processes import Process, separate_processes
from tests.releases.source import CELL, FILE, PROGRAM, run_cell

SAMPLES = sorted(Path(__file__).parent.glob(f"*/{FILE}"))


@pytest.fixture(params=SAMPLES, ids=lambda path: path.parent.name)
def sample(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Any]]:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", MISSING_CODE_RULES)
    with separate_processes():
        Process().activate()
        yield msgspec.msgpack.decode(lzma.decompress(request.param.read_bytes()))


def restored(sample: dict[str, Any], snapshot: bytes) -> ObjectMachine:
    machine = ObjectMachine(*load_initial_class(sample["class"]))
    machine.restore(io.BytesIO(snapshot))
    return machine


def run(machine: ObjectMachine, packet: bytes) -> Any:
    return unwrap_result(decode_results(machine.apply(packet))[0])


def call(method: str, *args: Any) -> bytes:
    return pack_calls([encode_call(method, args, {})])


def check_values(values: dict[str, Any]) -> None:
    order, point, parcel = values["order"], values["point"], values["parcel"]
    assert repr(type(order)(2)) == "Order(number=2, color=<Color.RED: 1>, notes=('new',))"
    assert order < dataclasses.replace(order, number=2)
    assert {order: order.color.shout()}[type(order)(1)] == "RED!"
    with pytest.raises(dataclasses.FrozenInstanceError):
        order.number = 2
    with pytest.raises(ValueError, match="a negative number"):
        type(order)(-1)
    assert (point.norm(), point._replace(x=0), repr(type(point)(1))) == (5, (0, 4), "Point(x=1, y=4)")
    assert ({type(parcel)("2")}, repr(parcel)) == ({parcel}, "Parcel(weight=2)")
    assert (values["area"](3), values["area"].__annotate__(1)) == (18, {"side": int, "return": int})
    assert values["adder"](1) == 6


def test_a_notebooks_class_continues_from_its_snapshot(sample: dict[str, Any]) -> None:
    machine = restored(sample, sample["snapshot"])
    assert run(machine, sample["call"]) == 2
    machine = restored(sample, saved(machine))
    assert run(machine, call("add", "milk")) == 1
    assert unwrap_result(decode_results(machine.query(call("total")))[0]) == 203


def test_the_unedited_class_of_an_argument_is_the_stored_one(sample: dict[str, Any]) -> None:
    packet = call("add", "tea", run_cell(PROGRAM, "<cell 1>")["Coupon"](10))
    Process().activate()
    assert run(restored(sample, sample["snapshot"]), packet) == 2


def test_a_traceback_shows_the_cell_and_its_line(sample: dict[str, Any]) -> None:
    shop = load_initial_class(sample["class"])[0]()
    linecache.checkcache()
    with pytest.raises(ZeroDivisionError) as raised:
        shop.share(0)
    frame = traceback.extract_tb(raised.tb)[-1]
    assert (frame.filename, frame.line) == (CELL, "return self.total() / parts")
    assert format_traceback(raised.value) == f'  File "{CELL}", line {frame.lineno}, in share\n    {frame.line}'


def test_a_scripts_values_work_and_can_be_stored_again(sample: dict[str, Any]) -> None:
    values = {name: loads_result(data) for name, data in sample["values"].items()}
    check_values(values)
    assert type(values["customer"])(name="ada") == values["customer"]
    again = pickle_value(values)
    assert b"return math.hypot(*self)" in again
    Process().activate()
    check_values(loads_result(again))


def test_a_durable_actors_state_works(sample: dict[str, Any]) -> None:
    check_values(guarded_loads(sample["durable"])["values"])
