"""Workflows that are stored both as a module's and as a script's. A step says when it was executed."""

import asyncio
import dataclasses
import enum
import os
from pathlib import PurePosixPath

import rayraft


class Speed(enum.Enum):
    EXPRESS = 1


@dataclasses.dataclass(frozen=True)
class Parcel:
    label: PurePosixPath
    speed: Speed = Speed.EXPRESS


class Refused(Exception):
    pass


@rayraft.step
def note(what):
    return what, os.environ["PARCELS_PHASE"]


@rayraft.step
def weigh(parcel, scale):
    return scale(len(parcel.label.parts)), os.environ["PARCELS_PHASE"]


@rayraft.step
def hand_over(parcel):
    raise Refused(parcel.label.name)


def deliver(coord, parcel):
    copy, when = note(parcel)
    weight = weigh(parcel, lambda parts: 10 * parts)
    queued = [rayraft.Queue(coord, "depot").qsize() for _ in range(2)]
    try:
        hand_over(parcel)
    except Refused as error:
        refused = str(error)
    finally:
        released = note("released")
    answer = rayraft.receive()
    return copy == parcel and copy.speed is Speed.EXPRESS, when, weight, queued, refused, released, note(answer)


async def sort():
    async def scan(number):
        return note(number), await rayraft.receive.remote()

    return await asyncio.gather(scan(1), asyncio.to_thread(note, "thread")), note("end")


def lose(parcel):
    rayraft.receive()
    hand_over(parcel)


def count(tick):
    return note("counted")
