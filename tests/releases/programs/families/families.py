"""Parents, cleanups and a schedule that are stored while they wait. A step says when it was executed."""

import asyncio
from pathlib import Path

import rayraft

WRITING = Path("/tmp/rayraft-releases/writing")


def when():
    return "before" if WRITING.exists() else "after"


@rayraft.step
def note(what):
    return what, when()


@rayraft.step
def charge():
    if when() == "before":
        raise ValueError("no money")
    return "charged"


def child(number):
    return note(number), rayraft.receive(), note("end")


def parent(coord):
    children = [rayraft.Flow(coord, f"parent/{number}", child, number).start() for number in range(2)]
    return rayraft.wait(children), note("end")


def window(coord):
    running, order = [], []
    for number in range(4):
        running.append(rayraft.Flow(coord, f"window/{number}", child, number).start())
        while len(running) == 2 or (number == 3 and running):
            running.remove(done := rayraft.wait_first(running))
            order.append(note(done.result()[0]))
    return order


def paying():
    return note("first"), charge()


def failing(coord):
    return note("first"), rayraft.Flow(coord, "failing/child", paying).start().result()


def cancelled(coord):
    try:
        note("first")
        rayraft.receive()
    finally:
        first = note("cleanup")
        rayraft.Flow(coord, "witness").send((first, rayraft.receive(), note("end")))


def witness():
    return rayraft.receive()


async def tasks():
    async def listen(number):
        await asyncio.sleep(0.01 * number)
        return note(number), await rayraft.receive.remote(), note("end")

    return await asyncio.gather(listen(1), listen(2))


def patching():
    first = note("new") if rayraft.patched("first") else note("old")
    return first, rayraft.receive(), rayraft.patched("second")


def report(tick, topic):
    return note(topic)
