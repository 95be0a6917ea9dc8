"""Keyed batches, and keyed calls that never ran, keep the meaning that they had when they were stored."""

import io
import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft.machine.calls import decode_results
from rayraft.machine.idempotency import USER_KEYS, IdempotencyKeys
from rayraft.machine.wire.requests import KEY_RULES, LATEST_RULES, encode_request
from tests.machine.support import Log, replicated
from tests.releases.keyed_batches import FILE, Sample, Shelf, keyed_batch


@pytest.fixture(params=sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def sample(request: pytest.FixtureRequest) -> Sample:
    return msgspec.msgpack.decode(lzma.decompress(request.param.read_bytes()), type=Sample)


@pytest.mark.parametrize("source", ["log", "snapshot"])
def test_stored_batch_is_not_repeated(sample: Sample, source: str) -> None:
    log = Log(machine := replicated(Shelf))
    if source == "log":
        log.rules = sample.rules
        log.open_session()
        for request in sample.requests:
            log.commit(request)
    else:
        machine.restore(io.BytesIO(sample.snapshot))
        log.index = len(sample.requests) + 1
    assert machine.digest() == sample.digest
    log.rules = LATEST_RULES
    repeat = keyed_batch("fill", ("put", "a"), ("put", "c"), ("put", "b"))
    [(_, answer)] = log.commit(encode_request(log.open_session(8), 1, 0, repeat))
    assert decode_results(answer[1:])[::2] == [1, 2]
    # Under earlier rules, the guard and the missing argument have used up their keys.
    assert machine.services.owner.items == (["b", "c"] if sample.rules >= KEY_RULES else ["a", "b"])


def test_keys_of_a_moved_batch_are_merged(sample: Sample) -> None:
    (keys := IdempotencyKeys()).merge(sample.moved_keys, now=0)
    keys.check()
    found = [keys.find(USER_KEYS, key) is not None for key in ("fill", "fill\0" + "1", "fill\0" + "2", "fill\0" + "3")]
    assert found == [True, sample.rules < KEY_RULES, True, False]
