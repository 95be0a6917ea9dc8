"""Store the keys of a durable actor: ``python -m tests.releases.durable COMMIT``."""

import contextlib
import lzma
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

import rayraft
from rayraft.testing import Sandbox
from tests.durable_actors.support import FakeRay

FILE = "durable.msgpack.xz"
# Enough different blocks for an index of two levels, and a pickle of several blocks. Format 1 has no sample of them.
LARGE = {"weights": b"".join(bytes([number]) * 16384 for number in range(150)), "losses": [0.5, 0.25] * 3000}


@rayraft.durable("jobs", "newest", store="actors", key="team/{a}")
class Scheduler:
    def __init__(self) -> None:
        self.jobs: dict[str, dict[str, Any]] = {}
        self.newest: dict[str, Any] | None = None

    def submit(self, name: str) -> list[str]:
        self.newest = self.jobs[name] = {"scheduler": self}
        if not name:
            raise ValueError("a job needs a name")
        return [*self.jobs]


def make() -> dict[str, Any]:
    with Sandbox() as sandbox, pytest.MonkeyPatch.context() as patch:
        fake = FakeRay(sandbox, patch)
        fake.start(Scheduler, actor_id="replaced")
        scheduler = fake.start(Scheduler, actor_id="current")
        with contextlib.suppress(ValueError):
            fake.call(scheduler.submit, "", task="raised")
        scheduler.jobs[""].update(LARGE)
        fake.call(scheduler.submit, "train", task="returned")
        return dict(fake.store.scan())


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(make())))
