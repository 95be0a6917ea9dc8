"""Large arguments and results are copied few times, and stay private to their receivers."""

import pickle
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import pytest

import rayraft
from rayraft.client.requests.download import large_reply
from rayraft.machine import validation
from rayraft.machine.api.decorators import command, query
from rayraft.machine.calls import (
    Pickled,
    decode_results,
    encode_call,
    encode_fenced,
    encode_keyed,
    encode_results,
    pickle_result,
    unwrap_result,
)
from rayraft.machine.idempotency import FINGERPRINT_BYTES, USER_KEYS
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.sharding.routes import MODIFY_COMMAND
from rayraft.machine.wire.large_results import ResultSizeBudget, hold_for_reply
from rayraft.machine.wire.requests import Status, encode_request, pack_calls, reply
from rayraft.testing import Sandbox
from tests.machine.support import ask, run

pytestmark = pytest.mark.usefixtures("latest_rules")
OK = reply(Status.OK)
SIZES = pytest.mark.parametrize("size", [300_000, 5 << 20])


class Weights:
    def __init__(self, value: Any = None) -> None:
        self.value = value

    @command
    def load(self, value: Any) -> None:
        self.value = value

    @command
    def step(self) -> Any:
        self.value += 1
        return self.value

    @query
    def pull(self) -> Any:
        return self.value


@contextmanager
def at_most(copies: int, size: int) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < (copies + 0.5) * size


def packet(*methods: str) -> bytes:
    return pack_calls([encode_call(method, (), {}) for method in methods])


def received(answer: bytes) -> list[Any]:
    return [*map(unwrap_result, large_reply(memoryview(answer)[1:]).results())]


@SIZES
@pytest.mark.parametrize("method", ["step", "pull"])
def test_each_side_copies_a_result_once(method: str, size: int) -> None:
    machine = ObjectMachine(Weights, [np.ones(size, "u1")])

    def answer() -> bytes:
        if method == "step":
            return machine.apply(packet(method), OK)
        return machine.query(packet(method), ResultSizeBudget(), status=OK)

    for _ in range(20):  # the first queries are checked for writes
        answer()
    with at_most(1, size):
        sent = answer()
    with at_most(1, size):
        [array] = received(sent)
    [decoded_whole] = decode_results(sent[1:])
    assert np.array_equal(array, unwrap_result(decoded_whole))
    array += 1
    assert np.array_equal(array - 1, ask(machine, "pull"))
    assert np.array_equal(array - 1, received(sent)[0])


@pytest.mark.parametrize("last", ["step", "missing"])
def test_later_commands_of_a_packet_do_not_change_a_large_result(last: str) -> None:
    machine = ObjectMachine(Weights, [np.zeros(300_000, "u1")])
    first, second, _ = large_reply(memoryview(machine.apply(packet("step", "step", last), OK))[1:]).results()
    assert {*unwrap_result(first)} == {1}
    assert {*unwrap_result(second)} == {2}


@SIZES
def test_the_stored_outcome_of_a_keyed_call_does_not_depend_on_how_its_result_is_held(size: int) -> None:
    array = np.ones(size, "u1")
    assert encode_results([pickle_result(array, hold_for_reply)]) == encode_results([pickle_result(array)])


@SIZES
@pytest.mark.parametrize(
    "wrap",
    [bytes, lambda call: encode_keyed(USER_KEYS, "k", bytes(FINGERPRINT_BYTES), encode_fenced("lock", 1, call))],
    ids=["bare", "enclosed"],
)
def test_a_node_copies_an_argument_once(wrap: Callable[[bytes], bytes], size: int) -> None:
    machine = ObjectMachine(Weights)
    run(machine, "load", np.ones(1))
    calls = pack_calls([wrap(encode_call("load", (np.ones(size, "u1"),), {}))])
    with at_most(1, size):
        assert decode_results(machine.apply(calls)) == [None]
    assert (run(machine, "step") == 2).all()


@SIZES
def test_a_caller_may_change_its_array_once_the_call_is_made(size: int) -> None:
    with Sandbox() as sandbox:
        weights, array = sandbox.start(Weights), np.ones(size, "u1")
        pending = weights.load.remote(array)
        array += 5
        rayraft.get(pending)
        assert (weights.step() == 2).all()
        weights.load(bytes(size))
        assert weights.pull() == bytes(size)


@pytest.mark.parametrize("wrap", [bytes, lambda call: encode_fenced("lock" * 50, 1, call)], ids=["bare", "enclosed"])
@pytest.mark.parametrize("method", [UPGRADE_COMMAND, MODIFY_COMMAND, "put"])
@pytest.mark.parametrize("kind", [bytes, bytearray], ids=["plain", "pickled"])
def test_a_leader_recognizes_a_large_upgrade(kind: type, method: str, wrap: Callable[[bytes], bytes]) -> None:
    validator = validation.RequestValidator(ObjectMachine(KeyValue))
    request = encode_request(1, 1, 0, [wrap(encode_call(method, (pickle.dumps("text", 5), kind(300_000)), {}))])
    assert validator.reject_unloadable_calls(request) is request
    assert validator.upgrade_proposed is (method != "put")


def test_a_leader_does_not_search_the_arguments_of_a_large_call() -> None:
    validator = validation.RequestValidator(ObjectMachine(KeyValue))
    value = bytearray(300_000) + UPGRADE_COMMAND.encode()
    validator.reject_unloadable_calls(encode_request(1, 1, 0, [encode_call("put", ("k", value), {})]))
    assert not validator.upgrade_proposed


@pytest.mark.long
def test_tensors_arrive_as_plain_pickle_would_deliver_them() -> None:
    torch = pytest.importorskip("torch")
    large = torch.arange(100_000.0)
    tensors = [
        large,
        large[5:50:3],
        large.view(1000, 100).T,
        large.to(torch.bfloat16),
        torch.nn.Parameter(large.clone()),
        torch.tensor([1j]).conj(),
        torch.tensor(True),
        torch.empty(0, 3),
    ]
    machine = ObjectMachine(Weights)
    run(machine, "load", tensors)
    for copy, plain in zip(ask(machine, "pull"), pickle.loads(pickle.dumps(tensors)), strict=True):
        assert torch.equal(copy, plain)
        assert (type(copy), copy.dtype, copy.stride()) == (type(plain), plain.dtype, plain.stride())
        assert copy.requires_grad == plain.requires_grad
        assert copy.untyped_storage().resizable()
    assert large.untyped_storage().resizable()
    assert unwrap_result(pickle_result(torch.ones(2, dtype=torch.uint16))).tolist() == [1, 1]
    assert unwrap_result(pickle_result(torch.eye(2).to_sparse())).to_dense().tolist() == [[1, 0], [0, 1]]
    with at_most(1, large.nbytes):
        held = pickle_result(large, hold_for_reply)
    large += 1
    assert b"rayraft" not in bytes(held.data)
    assert unwrap_result(Pickled(bytes(held.data)))[0] == 0
