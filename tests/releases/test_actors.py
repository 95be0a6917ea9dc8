"""Stored idempotency keys, locks, guards, UUIDs and wall times keep their meaning."""

import io
import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft.machine.idempotency import USER_KEYS, IdempotencyKeys
from rayraft.machine.wire.requests import ACTOR_RULES
from tests.machine.support import Log, replicated, value
from tests.releases.actors import FILE, Desk, Sample, keyed_open


@pytest.fixture(params=sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def sample(request: pytest.FixtureRequest) -> Sample:
    return msgspec.msgpack.decode(lzma.decompress(request.param.read_bytes()), type=Sample)


@pytest.mark.parametrize("source", ["log", "snapshot"])
def test_stored_state_opens_whole_and_remembers_its_keys(sample: Sample, source: str) -> None:
    log = Log(machine := replicated(Desk))
    if source == "log":
        for entry in sample.entries:
            machine.apply(entry)
    else:
        machine.restore(io.BytesIO(sample.snapshot))
    assert machine.digest() == sample.digest
    log.index, log.rules = len(sample.entries), ACTOR_RULES
    assert value(log.send(log.open_session(), 1, *keyed_open("b"))) == sample.tickets[0][1]
    assert machine.services.owner.tickets == sample.tickets
    assert [subject for subject, _, _ in sample.tickets] == ["b", "c"]


def test_keys_of_a_logged_move_are_merged(sample: Sample) -> None:
    (keys := IdempotencyKeys()).merge(sample.moved_keys, now=0)
    assert all(keys.find(USER_KEYS, subject) for subject in "abc")
