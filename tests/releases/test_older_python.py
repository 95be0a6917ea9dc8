"""What Python 3.11.2 has stored without source opens with its notebook (`tests.releases.older_python`)."""

import io
import lzma
import pickle
from collections.abc import Iterator
from http import HTTPStatus
from typing import Any

import cloudpickle
import msgspec
import pytest

import rayraft
from rayraft.errors import ClassNotLoadable, Unreadable
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.code.fingerprint import edited_parts, fingerprint_class
from rayraft.machine.code.modules import uninstall_overlay
from rayraft.machine.pickling import bytecode
from rayraft.machine.wire.requests import ENUM_NAME_RULES, LATEST_RULES, pack_calls
from rayraft.ray.startup.initial_class import NodeMachine, make_blank_machine
from tests.machine.support import ask, restored, run, saved
from tests.model.processes import Process, separate_processes
from tests.releases.calls import HERE
from tests.releases.older_python import CELL, FILE, run_cell

SAMPLE = msgspec.msgpack.decode(lzma.decompress((HERE / "4370ee6" / FILE).read_bytes()))
MIGRATION = r"under rayraft 2\.0\.0 and the old Python"


@pytest.fixture(autouse=True)
def new_process(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", LATEST_RULES)
    monkeypatch.setattr(bytecode, "stored_programs", {})
    monkeypatch.setattr(bytecode, "OPENING_PROGRAM", type(bytecode.OPENING_PROGRAM)())
    with separate_processes():
        Process().activate()
        yield
        uninstall_overlay()


def opened(snapshot: bytes, cell: str = CELL) -> NodeMachine:
    """Return a node that `start` has given the class in ``cell``."""
    bytecode.OPENING_PROGRAM.pickled = cloudpickle.dumps((run_cell(cell)["Visits"], (), {}))
    machine = make_blank_machine(SAMPLE["founding"])
    machine.restore(io.BytesIO(snapshot))
    return machine


def swap(store: Any, key: str, expected: Any) -> bool:
    sealed = rayraft.KeyValue.__rayraft_sealed__["compare_and_swap"]
    call = encode_call("compare_and_swap", (key, expected, None), {}, sealed)
    return unwrap_result(*decode_results(store.apply(pack_calls([call]))))


def test_lambda_that_was_stored_as_a_value_fails_alone_and_keeps_its_bytes() -> None:
    later = saved(opened(SAMPLE["visits"]))
    visits = opened(later)
    with pytest.raises(Unreadable, match=MIGRATION):
        run(visits, "use_rule", 1)
    assert (run(visits, "hit", "home"), run(visits, "hit", "about")) == (2, 3)
    assert len(visits.live_object().counts) == 2
    negate = b"\x97\x00|\x00\x0b\x00S\x00"
    for snapshot in (SAMPLE["visits"], later):
        assert pickle.SHORT_BINBYTES + bytes([len(negate)]) + negate in snapshot


def test_migrated_values_work() -> None:
    assert run(opened(SAMPLE["migrated visits"]), "use_rule", -1) == 1
    assert ask(restored(rayraft.KeyValue, SAMPLE["migrated store"]), "get", "rule")(-1) == 1


def test_edited_method_is_not_taken_for_the_stored_one() -> None:
    visits = opened(SAMPLE["visits"], CELL.replace("+= 1", "+= 10"))
    with pytest.raises(ClassNotLoadable, match=r"Visits\.hit was stored as"):
        run(visits, "hit", "home")


def test_start_upgrades_a_class_whose_code_it_has_supplied() -> None:
    """An edit may not show, so the code that later commands run must be in the log."""
    theirs = opened(SAMPLE["visits"]).code([]).parts
    assert edited_parts(theirs, fingerprint_class(run_cell(CELL)["Visits"], [], {}).parts) == ["its version of Python"]


def test_scan_returns_the_other_values_next_to_one_that_cannot_be_loaded() -> None:
    store = restored(rayraft.KeyValue, SAMPLE["store"])
    values = dict(ask(store, "scan"))
    assert (values["status"], values["access"].value) == ({200: 1}, 5)
    for use in (lambda: values["packed"].size, lambda: values["rule"](1), lambda: ask(store, "get", "packed")):
        with pytest.raises(Unreadable, match=MIGRATION):
            use()


def test_enum_members_that_were_stored_by_name_are_compared_by_value(monkeypatch: pytest.MonkeyPatch) -> None:
    store, access = restored(rayraft.KeyValue, SAMPLE["store"]), run_cell(CELL)["Access"]
    assert not swap(store, "status", {HTTPStatus.CREATED: 1})
    assert not swap(store, "access", access.READ | access.WRITE)
    with monkeypatch.context() as patch:
        patch.setattr(APPLY_CONTEXT, "rules", ENUM_NAME_RULES - 1)
        assert not swap(store, "status", {HTTPStatus.OK: 1})
    assert swap(store, "status", {HTTPStatus.OK: 1})
    assert swap(store, "access", access.READ | access.OWN)
