"""Previews of pickles that are never loaded."""

import dataclasses
import datetime
import enum
import pickle
import random
import uuid
from collections import OrderedDict
from decimal import Decimal
from typing import Any

import numpy
import pytest

from rayraft.cli.pickle_preview import outline, preview
from rayraft.machine.calls import encode_call
from rayraft.machine.pickling.arguments import pickle_value
from rayraft.workflows.outcomes import pack_error, pack_step_error


class Color(enum.Enum):
    RED = 1


class HttpError(Exception):
    def __init__(self, status: int, body: str) -> None:
        super().__init__(f"status {status}")
        self.body = body


def shown(data: bytes, limit: int = 200) -> str:
    return preview(outline(data), limit)


@pytest.mark.parametrize(
    "value",
    [None, True, -(1 << 70), 1.5, "é\n'", b"\0", [], (), (1,), set(), {1}, {"a": [1, (2, 3, 4, 5)], 6: {}}, Decimal(2)],
)
def test_preview_of_a_pickled_builtin_value_equals_its_repr(value: Any) -> None:
    assert shown(pickle_value(value)) == repr(value)


def test_preview_of_a_pickled_object_shows_its_class_and_attributes() -> None:
    @dataclasses.dataclass
    class Order:  # pickled by value
        item: str

    assert shown(pickle_value(Order("tea"))) == "Order(item='tea')"
    assert shown(pickle_value(Color.RED)) in ("Color.RED", "Color(1)")
    assert shown(pickle_value(OrderedDict(a=1))) == "OrderedDict({'a': 1})"
    assert shown(pickle_value(datetime.datetime(2026, 1, 2, 3, 4))) == "datetime('2026-01-02 03:04:00')"
    assert shown(pickle_value(uuid.UUID(int=7))) == repr(uuid.UUID(int=7))
    assert shown(pickle_value(numpy.zeros((2, 3)))) == "ndarray(shape=(2, 3))"
    assert shown(pickle_value(1 << 20_000)) == "<20001 bits>"
    assert shown(b"\x80\x05\x8c\x07missing\x8c\x03run\x93K\x01\x85R.") == "run(1)"


def test_exception_preview_shows_its_cause_and_context_chain() -> None:
    error = KeyError("key")
    error.__context__ = HttpError(503, "busy")
    error.__context__.__cause__ = OSError("reset")
    expected = "KeyError('key') while handling HttpError('status 503', body='busy') from OSError('reset')"
    assert shown(pack_error(error)) == expected
    assert shown(pack_step_error(error, lambda _: b"")).startswith("<not stored: it raised a KeyError")


@pytest.mark.parametrize(
    "value",
    [
        "x" * 9000,
        [*range(9000)],
        {"role": "user", "content": "x" * 9000},
        {"choices": [{"text": "x" * 9000}]},
        ("a", b"x" * 9000),
        ValueError("x" * 9000),
    ],
)
def test_preview_of_a_truncated_pickle_shows_the_start_of_the_value(value: Any) -> None:
    assert shown(pickle_value(value)[:1000]) == repr(value)[:199] + "…"


def test_truncated_exception_chain_shows_the_outermost_exception() -> None:
    error = ValueError("x" * 9000)
    error.__cause__ = OSError()
    assert shown(pack_error(error)[:1000]) == repr(error)[:199] + "…"


def test_preview_length_is_bounded_for_shared_references_and_cycles() -> None:
    shared: list[Any] = []
    for _ in range(60):  # 2 ** 60 paths, within MAX_OPCODES
        shared = [shared, shared]
    shared.append(shared)
    assert len(shown(pickle.dumps(shared, 5))) == 200
    error = OSError()
    error.__cause__ = error
    assert shown(pack_error(error)).endswith("…")


def test_preview_of_a_corrupt_pickle_never_raises() -> None:
    rng, data = random.Random(0), pack_error(HttpError(1, "a")) + pickle_value({"a": [Color.RED, {1}, (b"b", 2.0)]})
    for _ in range(2000):
        damaged = bytearray(data[rng.choice([0, data.rindex(b"\x80\x05")]) : rng.randrange(1, len(data))] or b"?")
        damaged[rng.randrange(len(damaged))] = rng.randrange(256)
        assert 0 < len(shown(bytes(damaged), 50)) <= 50


@pytest.mark.long
def test_tensor_is_shown_by_its_shape() -> None:
    torch = pytest.importorskip("torch")
    for tensor in torch.zeros(2, 3), torch.zeros(3, 2).T:
        _, _, call = encode_call("push", (tensor, "rest"), {}).partition(b"\x80\x05")
        assert preview(outline(b"\x80\x05" + call), 200) == "('push', (Tensor(shape=(2, 3)), 'rest'), {})"
