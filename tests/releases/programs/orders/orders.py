"""Workflows that are stored while they wait. A step says whether the release that stored them has executed it."""

import asyncio
import enum
from pathlib import Path

import rayraft

WRITING = Path("/tmp/rayraft-releases/writing")


class Verdict(enum.Enum):
    GOOD = 1


class Declined(Exception):
    pass


class Shop:
    def __init__(self, number):
        self.number = number

    @rayraft.step
    async def stock(self, what):
        return self.number, what, when()


def when():
    return "before" if WRITING.exists() else "after"


@rayraft.step
def note(*what):
    return *what, when()


@rayraft.step
def judge():
    return Verdict.GOOD


@rayraft.step
def charge():
    if when() == "before":
        raise Declined("no money")
    return "charged"


def sequential(item, amount):
    first, verdict = note(item, {"amount": amount}), judge.remote()
    second = note.remote(note.remote("inner")).result()
    try:
        charge()
    except Declined as error:
        caught = str(error)
    rayraft.sleep(0.1)
    return first, second, verdict.result() is Verdict.GOOD, caught, rayraft.receive(timeout=8e8), note("last")


async def concurrent():
    async def visit(number):
        await asyncio.sleep(0.01 * number)
        return await Shop(number).stock(f"item {number}"), note(number)

    found = await asyncio.gather(*map(visit, (2, 1)), asyncio.to_thread(note, "thread"))
    first = await rayraft.receive.remote()
    return found, first, await rayraft.receive.remote(), await asyncio.gather(visit(3))


def failing():
    return note("first"), charge()
