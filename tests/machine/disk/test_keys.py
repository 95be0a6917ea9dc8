"""Encoded keys sort as the keys do, and decode to equal keys."""

import enum
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from rayraft.machine.disk import keys
from rayraft.machine.disk.keys import decode_key, encode_key
from tests.planted import caught_by

near_powers = st.builds(
    lambda sign, power, offset: sign * (2**power + offset),
    st.sampled_from((1, -1)),
    st.sampled_from((0, 53, 54, 62, 64, 80, 999)),
    st.integers(-300, 300),
)
scalars = st.one_of(
    st.none(),
    near_powers,
    near_powers.map(float),
    st.floats(allow_nan=False),
    st.lists(st.sampled_from((0, 1, 5, 255)), max_size=3).map(bytes),
    st.lists(st.sampled_from("\0\1a\xff\ud800\uffff\U0010ffff"), max_size=3).map("".join),
)
any_key = st.recursive(scalars, lambda items: st.lists(items, max_size=3).map(tuple), max_leaves=4)
TRICKY = [(b"",), (b"\0",), (b"", None), (b"\0\1",), (b"\xff",), 2**64 - 1, 2.0**64, 2**64 + 1, -0.0, 0, 2**1000 - 1]


def rank(key: Any) -> tuple[Any, ...]:
    if isinstance(key, tuple):
        return 4, [*map(rank, key)]
    return (0,) if key is None else ({bytes: 2, str: 3}.get(type(key), 1), key)


def check_keys(some: list[Any]) -> None:
    for low, high in pairwise(sorted(some, key=rank)):
        assert encode_key(low) == encode_key(high) if low == high else encode_key(low) < encode_key(high)
    assert [decode_key(encode_key(key)) for key in some] == some


@settings(max_examples=80, deadline=None, derandomize=True)
@given(st.lists(any_key, max_size=8))
@example(TRICKY)
def test_key_encoding_preserves_order_and_round_trips(some: list[Any]) -> None:
    check_keys(some)


def test_key_encoding_check_detects_a_planted_escaping_bug(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "_ESCAPED_END", b"\0")
    caught_by(check_keys, TRICKY)


def test_equal_keys_of_different_types_such_as_int_and_float_have_the_same_encoding() -> None:
    class Level(enum.IntEnum):
        LOW = 1

    class Color(str, enum.Enum):
        RED = "red"

    assert {*map(encode_key, (1, 1.0, True, Level.LOW))} == {encode_key(1)}
    assert encode_key(Color.RED) == encode_key("red")
