"""Store a log with queries among its commands: ``python -m tests.releases.streamed_queries COMMIT``."""

import lzma
import sys
from pathlib import Path
from typing import Any

import msgspec

from rayraft.machine.calls import encode_call
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.streamed_queries import MAX_RESULT_SIZE, STREAMED_QUERY, to_streamed
from rayraft.machine.wire.requests import LATEST_RULES, encode_request
from tests.machine.support import Log, replicated

FILE = "streamed_queries.msgpack.xz"


class Sample(msgspec.Struct):
    rules: int
    requests: list[bytes]  # of the first session, one for each entry
    replies: list[bytes]
    digest: bytes


def put_and_get(value: Any) -> list[bytes]:
    """Return calls of which the last runs only if the query is not declined."""
    return [
        encode_call("put", ("a", value), {}),
        to_streamed(encode_call("get", ("a",), {})),
        encode_call("increment", ("answered",), {}),
    ]


def make() -> Sample:
    log = Log(machine := replicated(KeyValue))
    log.rules = LATEST_RULES
    session = log.open_session()
    packets = [[encode_call(STREAMED_QUERY, (), {}), to_streamed(encode_call("contains", ("a",), {}))]]
    for size in (MAX_RESULT_SIZE, MAX_RESULT_SIZE + 1):
        values = ["x" * size, b"x" * size, [None] * size, ["x" * (size - 1)], {"k": "x" * (size - 3)}]
        packets += map(put_and_get, values)
    requests = [encode_request(session, number, 0, calls) for number, calls in enumerate(packets, 1)]
    replies = [answer for request in requests for _, answer in log.commit(request)]
    return Sample(log.rules, requests, replies, machine.digest())


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(make())))
