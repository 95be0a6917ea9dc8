"""Today's code replays, starts and reshards an object with a manifest that an earlier commit wrote."""

import importlib
import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft.machine.objects import ObjectMachine
from rayraft.machine.wire.requests import pack_calls
from tests.machine.support import restored
from tests.releases.calls import HERE, PROGRAMS
from tests.releases.shard_logs import SAMPLE_NAME, USERS
from tests.sharding.test_startup import Store


@pytest.mark.parametrize("source", ["log", "snapshots"])
@pytest.mark.parametrize("path", sorted(HERE.glob(f"*/{SAMPLE_NAME}")), ids=lambda path: path.parent.name)
def test_stored_object_keeps_its_manifest_and_keys(path: Path, source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(PROGRAMS / "wallets")
    cls, store = importlib.import_module("wallets").Wallets, Store(is_root=True)
    sample = msgspec.msgpack.decode(lzma.decompress(path.read_bytes()))
    store.machines = [ObjectMachine(cls) if source == "log" else restored(cls, each) for each in sample["snapshots"]]
    for number, call in sample["log"] if source == "log" else ():
        store.machines[number].apply(pack_calls([call]))
    assert [machine.digest() for machine in store.machines] == sample["digests"]
    manifest = store.manifest
    assert manifest is not None
    assert (len(manifest.shard_ids), manifest.class_version, store.start().manifest) == (2, 1, manifest)
    store.reshard(3)
    assert [store.call("deposit", user, 1) for user in USERS] == [501] * len(USERS)
