"""Store keyed batches, and keyed calls that never ran: ``python -m tests.releases.keyed_batches COMMIT``."""

import io
import lzma
import sys
from pathlib import Path

import msgspec

import rayraft
from rayraft.client.idempotency import IdempotencyKey
from rayraft.machine.calls import encode_call
from rayraft.machine.sharding.routes import HASH_SLOT_COUNT
from rayraft.machine.wire.requests import LATEST_RULES, encode_request
from tests.machine.support import Log, replicated

FILE = "keyed_batches.msgpack.xz"


class Shelf:
    def __init__(self) -> None:
        self.items: list[str] = []

    @rayraft.command
    def put(self, item: str) -> int:
        self.items.append(item)
        return len(self.items)

    @rayraft.command(when=lambda self: self.items[0])
    def take(self) -> str:
        return self.items.pop(0)


class Sample(msgspec.Struct):
    rules: int
    requests: list[bytes]  # of the first session, one for each entry
    snapshot: bytes
    moved_keys: bytes  # as a page holds them
    digest: bytes


def keyed_batch(key: str, *commands: tuple[str, ...]) -> list[bytes]:
    calls = [(method, tuple(args), {}) for method, *args in commands]
    return [IdempotencyKey.of(key).in_batch(at).wrap(encode_call(*call), *call) for at, call in enumerate(calls)]


def make() -> Sample:
    log = Log(machine := replicated(Shelf))
    log.rules = LATEST_RULES
    session = log.open_session()
    batches = [
        keyed_batch("take", ("take",)),  # its guard raises
        keyed_batch("fill", ("put", "a"), ("put",), ("put", "b")),  # the second lacks its argument
        keyed_batch("take", ("take",)),
    ]
    requests = [encode_request(session, number, 0, calls) for number, calls in enumerate(batches, 1)]
    for request in requests:
        log.commit(request)
    machine.save(snapshot := io.BytesIO())
    moved_keys = machine.services.idempotency_keys.export(range(HASH_SLOT_COUNT), 0)
    return Sample(log.rules, requests, snapshot.getvalue(), moved_keys, machine.digest())


if __name__ == "__main__":
    from tests.releases import keyed_batches  # so that the class is stored under the name of its module

    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(keyed_batches.make())))
