"""Store what a copy of a coordinator records, and a departure: ``python -m tests.releases.copies COMMIT``."""

import lzma
import sys
import tempfile
from pathlib import Path

import msgspec

import rayraft
from rayraft.archive.ownership import record_departure
from rayraft.machine.archive_state import RecordCopy, encode_control
from rayraft.machine.calls import encode_call
from rayraft.machine.paused_runs import encode_pause_request
from rayraft.machine.wire.requests import LATEST_RULES, encode_timer_request
from rayraft.storage.guards.provenance import PROVENANCE_FILE, record_copy
from tests.archive.leader import ScriptedLeader
from tests.machine.support import Log, replicated, saved

FILE = "copies.msgpack.xz"
COPY_ID = "0123456789abcdef"


class Sample(msgspec.Struct):
    rules: int
    entries: list[list[bytes]]  # the requests of each
    snapshot: bytes
    provenance: bytes
    archive: dict[str, bytes]  # its objects


def make() -> Sample:
    log = Log(machine := replicated(rayraft.Coordinator))
    log.rules = LATEST_RULES
    entries = [
        [encode_timer_request([encode_call("begin_run", ("order", b"code", 0.0), {})])],
        [encode_pause_request(), encode_control(RecordCopy(COPY_ID), 1)],
    ]
    for requests in entries:
        log.commit(*requests)
    with tempfile.TemporaryDirectory() as directory:
        record_copy(directory, COPY_ID)
        provenance = Path(directory, PROVENANCE_FILE).read_bytes()
    leader = ScriptedLeader()
    leader.commit_durably()
    record_departure(leader.chain, leader.head.cluster_id, leader.head.last_index)
    archive = {each.name: leader.bucket.read(each.name) for each in leader.bucket.list("")}
    return Sample(log.rules, entries, saved(machine), provenance, archive)


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(make())))
