"""Calls and results as bytes."""

import copy
import pickle
import threading
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rayraft.errors import BadCall
from rayraft.machine.calls import (
    Raised,
    decode_call,
    decode_calls,
    decode_results,
    encode_call,
    encode_results,
    freeze_result,
    load_call,
    unwrap_result,
)
from rayraft.machine.wire.requests import pack_calls
from tests.machine.support import QUICK

plain = (
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=5) | st.binary(max_size=5)
)
values = st.recursive(
    plain,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=5,
)


@pytest.mark.long
@QUICK
@given(st.text(min_size=1), st.lists(values, max_size=3), st.dictionaries(st.text(), values, max_size=2))
def test_call_encoding_round_trips_method_and_arguments(method: str, args: list[Any], kwargs: dict[str, Any]) -> None:
    call = decode_call(encode_call(method, tuple(args), kwargs))
    assert call == (method, tuple(args), kwargs)
    assert [type(arg) for arg in call.args] == [type(arg) for arg in args]


@pytest.mark.parametrize(
    "arg",
    [
        *(2**64 - 1, 2**64, -(2**63), -(2**63) - 1, True, 1, 1.0, float("inf")),
        *("\ud800", "é\x00", b"\xff", (1,)),
        *({}, {"a": 1, "": None}, {"a": 2**64}, {"\ud800": 1}, {1: 2}, {"a": [1]}),
        *([], [1], [[1]], [2**64], [(1,)]),
    ],
)
def test_encoded_argument_keeps_its_value_and_type(arg: Any) -> None:
    [item] = decode_calls(pack_calls([encode_call("put", (arg,), {})]))
    [arrived] = load_call(item).args
    assert (arrived, type(arrived)) == (arg, type(arg))


def test_flat_arguments_are_encoded_as_msgpack_without_pickle() -> None:
    items = {"a": b"1", "b": None}
    assert msgspec.msgpack.decode(encode_call("put_many", (items, ["x"]), {})) == ["put_many", items, ["x"]]
    assert isinstance(msgspec.msgpack.decode(encode_call("put_many", ({"a": [1]},), {})), bytes)


@pytest.mark.parametrize("result", [{"a": 1}, [1, "b"], {"a": [1]}, [[1]]])
def test_frozen_result_is_isolated_from_later_mutation(result: Any) -> None:
    before = copy.deepcopy(result)
    frozen = freeze_result(result)
    result.clear()
    unwrap_result(frozen).clear()
    assert unwrap_result(frozen) == before


def test_call_in_the_older_pickle_format_still_decodes() -> None:
    """There, each call is a pickle of its own in a list of bytes."""
    older = msgspec.msgpack.encode([pickle.dumps(("put", ("key", 1), {}))])
    assert [load_call(item) for item in decode_calls(older)] == [("put", ("key", 1), {})]


@pytest.mark.long
@QUICK
@given(st.lists(values))
def test_result_encoding_round_trips_in_order(results: list[Any]) -> None:
    assert [
        unwrap_result(item) for item in decode_results(encode_results([freeze_result(item) for item in results]))
    ] == results


def test_flat_results_use_msgpack_and_older_pickled_results_still_decode() -> None:
    """A session keeps its results, and an older version may have written them."""
    results = [None, 7, {"a": b"1"}, ["b", 1.5]]
    assert msgspec.msgpack.decode(encode_results(results)) == decode_results(encode_results(results)) == results
    assert decode_results(pickle.dumps(results, 5)) == results
    assert decode_results(encode_results([2**70, "\ud800"])) == [2**70, "\ud800"]


def test_unserializable_argument_raises_an_error_that_names_it() -> None:
    with pytest.raises(BadCall, match=r"argument 2 \(a lock\) of put\(\) cannot be serialized"):
        encode_call("put", ("key", threading.Lock()), {})
    with pytest.raises(BadCall, match=r"argument value \(a lock\) of put\(\) cannot be serialized"):
        encode_call("put", ("key",), {"value": threading.Lock()})


def test_functions_and_classes_from_main_are_pickled_by_value() -> None:
    scope: dict[str, Any] = {"__name__": "__main__"}
    exec("class Point:\n    x = 3\n\ndouble = lambda n: 2 * n", scope)
    point, double = decode_call(encode_call("put", (scope["Point"](), scope["double"]), {})).args
    assert (point.x, double(2)) == (3, 4)


def test_stored_exception_is_deserialized_into_a_new_instance_for_each_caller() -> None:
    raised = Raised.of(ValueError("no"))
    assert raised.error() is not raised.error()
    again = pickle.loads(pickle.dumps(raised))
    with pytest.raises(ValueError, match="no"):
        unwrap_result(again)


def test_serialized_exception_drops_its_traceback() -> None:
    with pytest.raises(ValueError, match="no") as caught:
        raise ValueError("no")
    assert caught.value.__traceback__ is not None
    assert Raised.of(caught.value).error().__traceback__ is None
