"""Logged upgrades and comparisons have the effects that they had when they were stored."""

import io
import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import decode_results
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.wire.requests import pack_calls
from tests.machine.support import Log, restored, value
from tests.model.processes import separate_processes
from tests.releases import older_python
from tests.releases.calls import HERE
from tests.releases.edits import FILE, Sample, new_node


@pytest.fixture(params=sorted(HERE.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def sample(request: pytest.FixtureRequest) -> Sample:
    path: Path = request.param
    return msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=Sample)


def test_upgrades_fill_in_a_new_field_and_run_a_migration_once(sample: Sample) -> None:
    expected = [{"name": "first", "tags": []}], 1
    with separate_processes():
        log = Log(replayed := new_node(sample.founding))
        log.rules = sample.rules
        log.open_session()
        assert [value(answer) for request in sample.requests for _, answer in log.commit(request)] == [1, 2]
        assert replayed.instance.obj.describe() == expected

        loaded = new_node(sample.founding)
        loaded.restore(io.BytesIO(sample.snapshot))
        assert loaded.instance.obj.describe() == expected
        assert loaded.instance.obj.count() == 1


def test_logged_comparison_matches_an_enum_member_that_was_stored_by_name(
    sample: Sample, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", sample.rules)
    older = msgspec.msgpack.decode(lzma.decompress((HERE / "4370ee6" / older_python.FILE).read_bytes()))
    store = restored(KeyValue, older["store"])
    assert decode_results(store.apply(pack_calls([sample.swap]))) == [True]
