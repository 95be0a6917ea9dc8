"""A call that refers to no class skips the mapping of classes, and any other call does not."""

import pickle
from typing import Any

import pytest

from rayraft.machine.calls import decode_msgpack_call, encode_call
from rayraft.machine.pickling.unpickling import ShippedClasses, loads_call, needs_no_class_mapping


class Sent:
    pass


class Shipped:
    pass


NAMES = ShippedClasses({(Sent.__module__, Sent.__name__): Shipped})


@pytest.mark.parametrize(("args", "kwargs"), [((), {"name": "a"}), (({"tags": ["x"], "pair": (1, 2.0)},), {})])
def test_plain_data_needs_no_mapping(args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    data = decode_msgpack_call(encode_call("post", args, kwargs))
    assert needs_no_class_mapping(data, NAMES)
    assert loads_call(data, NAMES) == ("post", args, kwargs)


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_a_class_is_replaced_in_every_protocol(protocol: int) -> None:
    assert loads_call(pickle.dumps([Sent], protocol), NAMES) == [Shipped]


def test_data_that_looks_like_a_reference_is_loaded_unchanged() -> None:
    call = ("post", (), {"letter": pickle.STACK_GLOBAL})
    assert loads_call(pickle.dumps(call, 5), NAMES) == call
