"""A logged reshard of rows with enum members replays on every patch release of Python."""

import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft.machine.calls import decode_results, unwrap_result
from rayraft.machine.wire.requests import pack_calls
from tests.releases.bytecode import needs_python
from tests.releases.calls import HERE, PROGRAMS
from tests.releases.enum_moves import SAMPLE_NAME, USERS, two_empty_shards


@needs_python((3, 11))
@pytest.mark.parametrize("path", sorted(HERE.glob(f"*/{SAMPLE_NAME.format(python='*')}")), ids=lambda path: path.name)
def test_logged_reshard_of_enum_members_replays(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(PROGRAMS / "tickets")
    shards = two_empty_shards()
    for number, call in msgspec.msgpack.decode(lzma.decompress(path.read_bytes())):
        unwrap_result(*decode_results(shards.machines[number].apply(pack_calls([call]))))
    assert {shards.owner(user) for user in USERS} == {shards.machines[0]}
    shards.reshard(2)
    assert [shards.call("show", user) for user in USERS] == [[(3, "OPEN"), (1, "CLOSED")]] * len(USERS)
