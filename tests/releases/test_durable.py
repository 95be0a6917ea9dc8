"""The stored keys of a durable actor still give its state, its outcomes and its owner."""

import lzma
from pathlib import Path

import msgspec
import pytest

import rayraft
from rayraft.durable_actors import layout
from rayraft.durable_actors.states import list_states
from rayraft.testing import Sandbox
from tests.durable_actors.support import FakeRay
from tests.releases.durable import FILE, LARGE, Scheduler

SAMPLES = sorted(Path(__file__).parent.glob(f"*/{FILE}"))
FORMAT_1 = Path(__file__).parent / "ef41b90" / FILE
PREFIX = layout.prefix_of("team/{a}")


def keys_in(path: Path) -> dict[str, bytes | str]:
    return dict(msgspec.msgpack.decode(lzma.decompress(path.read_bytes())))


@pytest.mark.parametrize("path", SAMPLES, ids=lambda path: path.parent.name)
def test_an_actor_resumes_from_stored_keys(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Sandbox() as sandbox:
        fake = FakeRay(sandbox, monkeypatch)
        fake.store.put_many(keys_in(path))
        [listed] = list_states(fake.store)
        assert (listed.identity, listed.owner, listed.size > 0) == ("team/{a}", "the actor current", True)
        with pytest.raises(rayraft.StaleFence, match="the actor current"):
            fake.start(Scheduler, actor_id="replaced")
        scheduler = fake.start(Scheduler, actor_id="current")
        assert scheduler.newest is scheduler.jobs["train"]
        assert scheduler.newest["scheduler"] is scheduler
        assert fake.call(scheduler.submit, "other", task="returned") == ["", "train"]
        with pytest.raises(ValueError, match="needs a name"):
            fake.call(scheduler.submit, "other", task="raised")
        assert [*scheduler.jobs] == ["", "train"]
        assert scheduler.jobs[""] == {"scheduler": scheduler, **({} if path == FORMAT_1 else LARGE)}


def test_only_a_start_that_succeeds_converts_format_1(monkeypatch: pytest.MonkeyPatch) -> None:
    with Sandbox() as sandbox:
        fake = FakeRay(sandbox, monkeypatch)
        fake.store.put_many(keys := keys_in(FORMAT_1))
        version = fake.store.version(PREFIX + "owner")  # which the commits of a running actor require
        with monkeypatch.context() as patch:
            patch.setattr(Scheduler, "__rayraft_restored__", lambda self: 1 / 0, raising=False)
            with pytest.raises(ZeroDivisionError):
                fake.start(Scheduler, actor_id="current")
        assert (dict(fake.store.scan()), fake.store.version(PREFIX + "owner")) == (keys, version)

        fake.start(Scheduler, actor_id="current")
        assert msgspec.json.decode(fake.store.get(PREFIX + "owner"))["format"] == 2
        with pytest.raises(rayraft.StaleFence, match="the actor current"):
            fake.start(Scheduler, actor_id="replaced")
        assert [*fake.start(Scheduler, actor_id="current").jobs] == ["", "train"]
