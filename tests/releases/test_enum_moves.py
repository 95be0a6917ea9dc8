"""A logged reshard of rows with enum members replays on a later version of Python."""

import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import decode_results, unwrap_result
from rayraft.machine.wire.requests import LATEST_RULES, SOURCE_DEFINITION_RULES, pack_calls
from tests.releases.calls import HERE, PROGRAMS
from tests.releases.enum_moves import SAMPLE_NAME, USERS, two_empty_shards


@pytest.mark.parametrize("path", sorted(HERE.glob(f"*/{SAMPLE_NAME.format(python='*')}")), ids=lambda path: path.name)
def test_logged_reshard_of_enum_members_replays(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(PROGRAMS / "tickets")
    shards = two_empty_shards(is_from_other_python=True)
    monkeypatch.setattr(APPLY_CONTEXT, "rules", SOURCE_DEFINITION_RULES - 1)
    for number, call in msgspec.msgpack.decode(lzma.decompress(path.read_bytes())):
        unwrap_result(*decode_results(shards.machines[number].apply(pack_calls([call]))))
    monkeypatch.setattr(APPLY_CONTEXT, "rules", LATEST_RULES)
    assert {shards.owner(user) for user in USERS} == {shards.machines[0]}
    shards.reshard(2)
    assert [shards.call("show", user) for user in USERS] == [[(3, "OPEN"), (1, "CLOSED")]] * len(USERS)
