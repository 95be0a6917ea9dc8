"""Store a log and a snapshot that use the features of ordinary actors: ``python -m tests.releases.actors COMMIT``."""

import asyncio
import io
import lzma
import sys
import threading
from pathlib import Path

import msgspec

import rayraft
from rayraft.client.idempotency import IdempotencyKey
from rayraft.machine.calls import decode_msgpack_call, encode_call
from rayraft.machine.sharding.routes import HASH_SLOT_COUNT
from rayraft.raft.types import Entry
from tests.replica.support import Caller, Group

FILE = "actors.msgpack.xz"


class Desk:
    def __init__(self) -> None:
        self.tickets: list[list[object]] = []
        self.lock, self.thread_lock = asyncio.Lock(), threading.RLock()

    @rayraft.command
    async def open(self, subject: str) -> str:
        async with self.lock:
            self.tickets.append([subject, ticket := str(rayraft.uuid4()), rayraft.wall_time()])
        return ticket

    @rayraft.command(when=lambda self: len(self.tickets) > 2)
    def take(self) -> object:
        with self.thread_lock:
            return self.tickets.pop(0)[0]


class Sample(msgspec.Struct):
    entries: list[Entry]
    snapshot: bytes
    moved_keys: bytes  # as a page holds them
    digest: bytes
    tickets: list[list[object]]


def keyed_open(subject: str) -> list[object]:
    """Return a decoded call whose idempotency key is its subject."""
    call = "open", (subject,), {}
    return decode_msgpack_call(IdempotencyKey.of(subject).wrap(encode_call(*call), *call))


def make() -> Sample:
    group = Group(Desk, voters=(1,))
    leader = group.elect()
    leader.timing.log_time.start()
    caller, machine = Caller(group, leader), leader.machine
    for call in keyed_open("a"), ["take"], keyed_open("b"), keyed_open("a"), keyed_open("c"), ["take"]:
        answers = caller.submit(leader, *call)
        group.until(answers.__len__)
    machine.save(snapshot := io.BytesIO())
    entries = leader.raft.log.entries(1, 1 << 20, leader.raft.log.last + 1)
    moved_keys = machine.services.idempotency_keys.export(range(HASH_SLOT_COUNT), machine.sessions.time)
    return Sample(entries, snapshot.getvalue(), moved_keys, machine.digest(), machine.services.owner.tickets)


if __name__ == "__main__":
    from tests.releases import actors  # so that the class is stored under the name of its module

    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(actors.make())))
