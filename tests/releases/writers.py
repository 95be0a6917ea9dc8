"""Store a log and a snapshot with a query that runs as a command: ``python -m tests.releases.writers COMMIT``."""

import lzma
import sys
from pathlib import Path

import msgspec

from rayraft.machine.api.decorators import command, query
from rayraft.machine.calls import encode_call
from rayraft.machine.checks.query_check import RECORD_WRITERS
from rayraft.machine.wire.requests import LATEST_RULES, encode_request, encode_timer_request
from tests.machine.support import Log, replicated, saved

FILE = "writers.msgpack.xz"


class Tickets:
    def __init__(self) -> None:
        self.count = 0

    @command
    def skip(self) -> None:
        self.count += 10

    @query
    def take(self) -> int:
        self.count += 1
        return self.count


class Sample(msgspec.Struct):
    rules: int
    requests: list[bytes]  # of the first session and of the leader, one for each entry
    replies: list[bytes]
    snapshot: bytes


def make() -> Sample:
    log = Log(machine := replicated(Tickets))
    log.rules = LATEST_RULES
    session = log.open_session()
    requests = [
        encode_timer_request([encode_call(RECORD_WRITERS, (0, "take"), {})]),
        encode_request(session, 1, 0, [encode_call(name, (), {}) for name in ("take", "skip", "take")]),
    ]
    replies = [answer for request in requests for _, answer in log.commit(request)]
    return Sample(log.rules, requests, replies, saved(machine))


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(make())))
