"""Store a log and a snapshot that hold a group's time zone: ``python -m tests.releases.time_zones COMMIT``."""

import lzma
import os
import sys
import time
from pathlib import Path

import msgspec

from tests.machine.support import saved
from tests.releases.results import Results, Sample
from tests.replica.test_agreement import Agreeing

FILE = "time-zones.msgpack.xz"


def make() -> Sample:
    os.environ["TZ"] = "Asia/Tokyo"
    time.tzset()
    group = Agreeing(Results, voters=(1,))
    leader = group.elect()
    group.call("give", 0)
    log = leader.raft.log
    return Sample(log.entries(1, 1 << 20, log.last + 1), saved(leader.machine), log.applied)


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(make())))
