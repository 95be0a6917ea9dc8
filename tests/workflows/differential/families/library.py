"""The user's module of the generated families. It is loaded once with rayraft, and once with a plain stand-in."""

import asyncio
from contextlib import suppress
from typing import Any

import rayraft
from rayraft.errors import BadCall  # noqa: F401
from tests.workflows.differential.families.world import world

BUG = ""  # the label of the step that fails in this version of the code


class HttpError(Exception):
    def __init__(self, message: str, *, page: bytes) -> None:
        super().__init__(message)
        self.page = page


@rayraft.step
def work(label: str, x: int) -> int:
    return world.ledger.perform(label, x, BUG)


@rayraft.step
async def work_async(label: str, x: int) -> int:
    result = world.ledger.perform(label, x, BUG)
    for _ in range(result % 4):
        await asyncio.sleep(0)
    return result


@rayraft.step
def undo(label: str) -> None:
    world.ledger.clean_up(label)


@rayraft.step
async def undo_async(label: str) -> None:
    world.ledger.clean_up(label)
    await asyncio.sleep(0)


def compensate(label: str) -> None:
    undo(label)


@rayraft.step
def fetch(label: str, x: int) -> None:
    raise HttpError("not found", page=bytes(100_000 + world.ledger.perform(label, x, BUG)))


@rayraft.step(timeout=600)
async def upload(label: str, x: int) -> int:
    result = world.ledger.perform(label, x, BUG)
    await asyncio.sleep(0.01)  # leaves room for the timer of `give_up`, which must not advance this step's timeout
    return result


async def upload_later(label: str, x: int) -> int:
    await rayraft.sleep.remote(1700)
    return await upload(label, x)


async def give_up() -> int:
    with suppress(asyncio.TimeoutError):
        await asyncio.wait_for(rayraft.sleep.remote(days=400), 1800)
    return 0


async def total(*parts: Any) -> int:
    return sum(await asyncio.gather(*parts))
