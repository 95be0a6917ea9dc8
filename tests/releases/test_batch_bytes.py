"""A leader logs the same bytes for a batch as earlier releases did."""

from typing import Any

import msgspec
import pytest

from rayraft.archive.restoring import closing_entry_after
from rayraft.machine.outcomes import ExecutionRecord
from rayraft.machine.wire.requests import CommandBatch, ReloadTriggers, decode_batch, encode_trimmed_batch

RECORD = ExecutionRecord(1, 2, {})
TRIGGERS = ReloadTriggers((), ())


@pytest.mark.parametrize(
    ("fields", "stored"),
    [
        ({}, ()),
        ({"limits_iteration": True}, (True,)),
        ({"wall_time": 9}, (False, 9)),
        ({"rules": 4}, (False, 0, 4)),
        ({"execution": RECORD}, (False, 0, 0, RECORD)),
        ({"reload_triggers": TRIGGERS}, (False, 0, 0, None, TRIGGERS)),
        ({"seed": b"seed"}, (False, 0, 0, None, None, b"seed")),
    ],
)
def test_batch_ends_with_the_last_field_that_is_set(fields: dict[str, Any], stored: tuple[object, ...]) -> None:
    batch = CommandBatch(time=7, requests=[b"request"], founded=5, opened=True, **fields)
    data = encode_trimmed_batch(batch)
    assert data == msgspec.msgpack.encode((7, [b"request"], 5, True, *stored))
    assert decode_batch(data) == batch


def test_entry_that_ends_a_restored_log_has_no_optional_fields() -> None:
    """Otherwise its bytes would change with each field that a release adds to a batch."""
    data = closing_entry_after(7, 2).data
    assert data == msgspec.msgpack.encode((0, decode_batch(data).requests))
