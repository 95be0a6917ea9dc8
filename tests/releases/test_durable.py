"""The stored keys of a durable actor still give its state, its outcomes and its owner."""

from __future__ import annotations

import lzma
from pathlib import Path

import msgspec
import pytest

import rayraft
from rayraft.testing import Sandbox
from tests.ray.durable.support import FakeRay
from tests.releases.durable import FILE, Scheduler


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_an_actor_resumes_from_stored_keys(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Sandbox() as sandbox:
        fake = FakeRay(sandbox, monkeypatch)
        fake.store.put_many(msgspec.msgpack.decode(lzma.decompress(path.read_bytes())))
        with pytest.raises(rayraft.StaleFence, match="the actor current"):
            fake.start(Scheduler, actor_id="replaced")
        scheduler = fake.start(Scheduler, actor_id="current")
        assert scheduler.newest is scheduler.jobs["train"]
        assert scheduler.newest["scheduler"] is scheduler
        assert fake.call(scheduler.submit, "other", task="returned") == ["", "train"]
        with pytest.raises(ValueError, match="needs a name"):
            fake.call(scheduler.submit, "other", task="raised")
        assert [*scheduler.jobs] == ["", "train"]
