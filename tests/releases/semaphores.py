"""Store a durable actor whose semaphores have permits taken: ``python -m tests.releases.semaphores COMMIT``."""

import asyncio
import lzma
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

import rayraft
from rayraft.testing import Sandbox
from tests.durable_actors.support import FakeRay

FILE = "semaphores.msgpack.xz"


@rayraft.durable(store="actors", key="crawler")
class Crawler:
    def __init__(self) -> None:
        self.slots = asyncio.Semaphore(2)
        self.limits: dict[str, Any] = {"shared": self.slots, "own": asyncio.Semaphore(3)}
        self.uploads = asyncio.BoundedSemaphore(1)
        self.started = 0

    async def start(self) -> None:
        self.limits["late"] = asyncio.BoundedSemaphore(4)
        self.uploads = asyncio.BoundedSemaphore(5)
        await self.slots.acquire()
        await self.slots.acquire()
        self.started += 2


def make() -> dict[str, Any]:
    with Sandbox() as sandbox, pytest.MonkeyPatch.context() as patch:
        fake = FakeRay(sandbox, patch)
        asyncio.run(fake.call_async(fake.start(Crawler).start))
        return dict(fake.store.scan())


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(make())))
