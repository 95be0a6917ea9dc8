"""Today's code replays and finishes a move that an earlier commit began."""

import importlib
import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft.errors import BadCall
from rayraft.machine.wire.requests import pack_calls
from tests.machine.shards import Shards
from tests.machine.support import restored
from tests.releases.calls import HERE, PROGRAMS
from tests.releases.moves import SAMPLE_NAME


@pytest.mark.parametrize("path", sorted(HERE.glob(f"*/{SAMPLE_NAME}")), ids=lambda path: path.parent.name)
def test_reshard_begun_by_an_older_release_is_replayed_and_finished(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(PROGRAMS / "mail")
    sample = msgspec.msgpack.decode(lzma.decompress(path.read_bytes()))
    shards = Shards(importlib.import_module("mail").Mail, 2)
    shards.machines = [restored(shards.cls, snapshot) for snapshot in sample["snapshots"]]
    for number, call in sample["log"]:
        shards.machines[number].apply(pack_calls([call]))
    assert [machine.digest() for machine in shards.machines] == sample["digests"]
    shards.reshard(1)
    assert {user: shards.call("inbox", user) for user in sample["inboxes"]} == sample["inboxes"]
    with pytest.raises(BadCall, match=r"Mail.forward for the key .* wrote counts"):
        shards.reshard(2)
