"""Today's code refuses and accepts the same commands of a shard's log as the commit that wrote it."""

import importlib
import io
import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft.raft.types import Entry, EntryKind, HardState
from tests.machine.support import replicated
from tests.releases.calls import HERE, PROGRAMS
from tests.releases.stray_writes import SAMPLE_NAME
from tests.replica.support import Group


@pytest.mark.parametrize("path", sorted(HERE.glob(f"*/{SAMPLE_NAME}")), ids=lambda path: path.parent.name)
def test_log_with_refused_commands_replays_to_the_stored_state(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(PROGRAMS / "purse")
    cls = importlib.import_module("purse").Purse
    sample = msgspec.msgpack.decode(lzma.decompress(path.read_bytes()))
    entries = [Entry(index, term, EntryKind(kind), data) for index, term, kind, data in sample["log"]]
    group = Group(cls, voters=(1,))
    group.logs[1].write(HardState(entries[-1].term, 1, len(entries)), entries)
    group.logs[1].sync()
    group.start(1)
    group.step()
    stored = replicated(cls)
    stored.restore(io.BytesIO(sample["snapshot"]))
    replayed = group[1].machine
    assert replayed.digest() == stored.digest() == sample["digest"]
    assert replayed.services.shard.to_snapshot() == stored.services.shard.to_snapshot()
