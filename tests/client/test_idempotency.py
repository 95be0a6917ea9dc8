"""Commands with an idempotency key, through real handles on a sandbox's replica."""

import math
import os
import pickle
import subprocess
import sys
import threading
import uuid

import numpy
import pytest

import rayraft
from rayraft.client import idempotency as client_side
from rayraft.client.handle import keyed
from rayraft.client.idempotency import IdempotencyKey
from rayraft.machine import idempotency
from rayraft.machine.idempotency import ACTOR_KEYS
from rayraft.testing import Sandbox


class Ledger:
    def __init__(self):
        self.entries, self.rows = [], rayraft.DiskDict()

    @rayraft.command
    def add(self, entry, times=1):
        self.entries += [entry] * times
        return self.entries

    @rayraft.command
    def add_then_fail(self):
        self.entries.append("failed")
        raise ValueError(len(self.entries))

    @rayraft.command(atomic=True)
    def add_atomically(self, entry):
        self.entries.append(entry)
        return 1 / entry

    @rayraft.command
    def add_and_return_a_lock(self):
        self.entries.append("lock")
        return threading.Lock()

    @rayraft.command
    def pad(self, size):
        self.entries.append(size)
        return b"x" * size

    @rayraft.command(when=lambda self: self.entries)
    def take(self):
        return self.entries.pop(0)

    @rayraft.command(when=lambda self, position: self.entries[position])
    def take_at(self, position):
        return 1 / self.entries.pop(position)

    @rayraft.query
    def read(self):
        return self.entries


@pytest.fixture
def sandbox():
    with Sandbox() as sandbox:
        yield sandbox


@pytest.fixture
def ledger(sandbox):
    return sandbox.start(Ledger)


def once(handle, key="key"):
    return handle.options(idempotency_key=key)


@pytest.mark.parametrize("key", ["text", "\ud800", b"\xff", 7, uuid.UUID(int=7), "x" * 100_000], ids=type)
def test_repeat_returns_the_first_result_from_any_handle_and_after_a_restart(sandbox, ledger, key):
    assert once(ledger, key).add(("a",)) == [("a",)]
    ledger.add("b")
    sandbox.restart()
    assert once(sandbox.connect("Ledger"), key).add.remote(("a",)).result() == [("a",)]
    assert once(ledger, key).read() == [("a",), "b"]


def test_repeat_raises_the_first_exception(ledger):
    for _ in range(2):
        with pytest.raises(ValueError, match=r"^1"):
            once(ledger).add_then_fail()
        with pytest.raises(ZeroDivisionError):
            once(ledger, "atomic").add_atomically(0)
        with pytest.raises(TypeError, match="pickle"):
            once(ledger, "lock").add_and_return_a_lock()
    assert ledger.read() == ["failed", "lock"]


def test_first_exception_keeps_its_traceback(ledger):
    with pytest.raises(ValueError, match="in add_then_fail"):
        once(ledger).add_then_fail()


def test_key_of_another_call_is_refused(ledger):
    once(ledger).add(numpy.arange(3), times=1)
    for other in (lambda: once(ledger).add(numpy.arange(4), times=1), once(ledger).add_then_fail):
        with pytest.raises(rayraft.BadCall, match="'key' was already used for another"):
            other()
    assert len(once(ledger).add(numpy.arange(3), times=1)) == len(ledger.read()) == 1


@pytest.mark.long
def test_fingerprint_is_the_same_in_every_process():
    program = (
        "import dataclasses; from rayraft.client.idempotency import IdempotencyKey\n"
        "Row = dataclasses.make_dataclass('Row', ['tags'])\n"
        "print(IdempotencyKey.of('k').wrap(b'', 'add', (Row(set('abcdefgh')),), dict.fromkeys(set('xyz'))))"
    )
    runs = ({**os.environ, "PYTHONHASHSEED": seed} for seed in "12")
    assert len({subprocess.check_output([sys.executable, "-c", program], env=env) for env in runs}) == 1


@pytest.mark.parametrize("key", ["", b"", 1.5, True, ("a", 1)])
def test_invalid_key_is_refused(ledger, key):
    with pytest.raises(rayraft.BadConfiguration, match="idempotency_key must be"):
        once(ledger, key)


def test_key_cannot_be_combined_with_chunked(ledger):
    with pytest.raises(rayraft.BadConfiguration, match="chunked"):
        once(ledger).options(chunked=True)


def test_stale_fence_does_not_use_up_a_key_and_does_not_hide_an_outcome(ledger):
    ledger.options(fence="lock:2").add("a")
    with pytest.raises(rayraft.StaleFence):
        once(ledger).options(fence="lock:1").add("b")
    assert once(ledger).options(fence="lock:3").add("b") == ["a", "b"]
    assert once(ledger).options(fence="lock:1").add("b") == ledger.read() == ["a", "b"]


def test_waiting_does_not_use_up_a_key_and_a_repeat_does_not_wait(ledger):
    with pytest.raises(rayraft.CommandTimeout):
        once(ledger).options(timeout=0.01).take()
    patient = ledger.options(timeout=math.inf)
    takes = [once(patient, key).take.remote() for key in ("key", "key", "second", "third")]
    ledger.add("a")
    assert rayraft.get(takes[:2]) == ["a", "a"]
    assert once(patient).take() == "a"
    ledger.add("b")
    ledger.add("c")
    assert rayraft.get(takes[2:]) == ["b", "c"]


def test_batch_is_applied_once(ledger):
    for _ in range(2):
        with once(ledger).batch() as batch:
            batch.add("a")
            batch.add("a")
        assert batch.results == [["a"], ["a", "a"]]
    assert ledger.read() == ["a", "a"]


def send_batch(ledger, key, sizes):
    with once(ledger, key).batch() as batch:
        for size in sizes:
            batch.pad(size)
    return batch


def test_batch_takes_one_place_in_the_allowance(sandbox, ledger, monkeypatch):
    monkeypatch.setattr(idempotency, "MAX_KEYS", 3)
    for key in "abc":
        send_batch(ledger, key, range(5))
    sandbox.restart()
    assert send_batch(ledger, "a", range(5)).results == [b"x" * size for size in range(5)]
    assert len(ledger.read()) == 15
    with pytest.raises(rayraft.BadCall, match="already used for another"):
        send_batch(ledger, "a", [0, 1, 7])
    send_batch(ledger, "d", range(5))
    with pytest.raises(rayraft.AlreadyApplied):
        _ = send_batch(ledger, "a", range(5)).results
    assert len(ledger.read()) == 20


def test_batch_is_not_repeated_once_its_results_are_dropped(ledger, monkeypatch):
    monkeypatch.setattr(idempotency, "MAX_OUTCOME_BYTES", 100)
    send_batch(ledger, "a", [1, 60])
    send_batch(ledger, "b", [1, 200])
    with once(ledger, "a").batch(return_exceptions=True) as batch:
        results = [batch.pad(1), batch.pad(60)]
    for result in results:
        with pytest.raises(rayraft.CommandFailed, match="has already run"):
            result.result()
    assert send_batch(ledger, "b", [1, 200]).results == [b"x", b"x" * 200]
    assert ledger.read() == [1, 60, 1, 200]


@pytest.mark.parametrize("invalid", range(3))
def test_repeated_batch_runs_only_the_commands_that_never_ran(sandbox, ledger, invalid):
    with once(ledger).batch(return_exceptions=True) as batch:
        for size in range(3):
            batch.pad(*[size] * (2 if size == invalid else 1))
    assert isinstance(batch.results[invalid], TypeError)
    assert "positional" in str(batch.results[invalid])
    sandbox.restart()
    for _ in range(2):
        assert send_batch(ledger, "key", range(4)).results == [b"x" * size for size in range(4)]
    assert sorted(ledger.read()) == [0, 1, 2, 3]


def test_guard_that_raises_does_not_use_up_a_key_but_its_method_does(ledger):
    with pytest.raises(IndexError):
        once(ledger).take_at(0)
    ledger.add("a")
    ledger.add("b")
    for _ in range(2):
        with pytest.raises(TypeError, match="unsupported operand"):
            once(ledger).take_at(0)
    assert ledger.read() == ["b"]


@pytest.mark.parametrize("method", ["add", "add_atomically", "take_at"])
def test_arguments_that_do_not_bind_do_not_use_up_a_key(ledger, method):
    with pytest.raises(TypeError, match="argument"):
        getattr(once(ledger), method)(unknown=1)
    assert once(ledger).add("a") == ["a"]


TASK_ID = "02668a65bda616c1ffffffffffffffffffffffff01000000"


@pytest.mark.parametrize(
    ("key", "runs"),
    [
        *[(key, 2) for key in (TASK_ID, f"rows-{TASK_ID}/3", TASK_ID.upper(), TASK_ID.encode(), int(TASK_ID, 16))],
        (bytes.fromhex(TASK_ID), 2),
        ("order-17", 1),
        ("f" * 64, 1),
    ],
)
def test_only_a_key_with_a_task_id_is_new_in_the_next_ray_cluster(ledger, monkeypatch, key, runs):
    monkeypatch.setattr(client_side, "load_if_ray_is_imported", lambda: None)
    for session in "today", "today", "tomorrow", "tomorrow":
        monkeypatch.setattr(client_side, "ray_session_name", session.__str__)
        once(ledger, key).pad(1)
    assert len(ledger.read()) == runs


def test_key_lasts_an_hour_and_while_it_is_among_the_newest(sandbox, ledger, monkeypatch):
    monkeypatch.setattr(idempotency, "MAX_KEYS", 2)
    for key in "abc":
        once(ledger, key).pad(1)
    sandbox.restart()
    sandbox.advance(3500)
    once(ledger, "d").pad(2)
    for key in "ab":
        with pytest.raises(rayraft.AlreadyApplied):
            once(ledger, key).pad(1)
    sandbox.advance(200)
    assert once(ledger, "c").pad(1) == b"x"
    once(ledger, "e").pad(3)
    once(ledger, "a").pad(4)
    assert ledger.read() == [1, 1, 1, 2, 3, 4]


def test_full_scope_refuses_new_keys_until_older_ones_expire(sandbox, ledger, monkeypatch):
    monkeypatch.setattr(idempotency, "MAX_KEYS", 1)
    monkeypatch.setattr(idempotency, "MAX_RETIRED_KEYS", 1)
    once(ledger, "a").pad(1)
    send_batch(ledger, "b", [2, 3])
    with pytest.raises(rayraft.Overloaded, match="had no effect"):
        once(ledger, "c").pad(5)
    assert send_batch(ledger, "b", [2, 3]).results == [b"xx", b"xxx"]
    keyed(ledger, IdempotencyKey(ACTOR_KEYS, "c")).pad(4)
    sandbox.advance(3700)
    once(ledger, "c").pad(5)
    assert ledger.read() == [1, 2, 3, 4, 5]


@pytest.mark.parametrize(("first", "second"), [(17, "17"), ("17", 17), (b"a", "b'a'")])
def test_key_of_another_type_is_not_taken_for_a_repeat(ledger, first, second):
    once(ledger, first).pad(1)
    with pytest.raises(rayraft.BadCall, match="another type"):
        once(ledger, second).pad(1)
    assert once(ledger, first).pad(1) == b"x"
    assert ledger.read() == [1]


def test_dropped_outcome_is_an_error_and_never_a_second_run(sandbox, ledger, monkeypatch):
    monkeypatch.setattr(idempotency, "MAX_OUTCOME_BYTES", 100)
    once(ledger, "a").pad(60)
    once(ledger, "b").pad(200)
    sandbox.restart()
    with pytest.raises(rayraft.CommandFailed, match="has already run and was not repeated"):
        once(ledger, "a").pad(60)
    assert once(ledger, "b").pad(200) == b"x" * 200
    assert ledger.read() == [60, 200]


def test_pickled_handle_keeps_its_key(ledger):
    once(ledger).add("a")
    assert pickle.loads(pickle.dumps(once(ledger))).add("a") == ledger.read() == ["a"]


def test_built_in_store_accepts_keys(sandbox):
    store = sandbox.start(rayraft.KeyValue)
    assert [once(store).increment("count", 5) for _ in range(2)] == [5, 5]
    assert [once(store, "swap").compare_and_swap("row", None, ("sealed", 1)) for _ in range(2)] == [True, True]
