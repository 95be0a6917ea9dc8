"""The program of one disposable cluster: it starts Ray, the group and the writers, and then obeys its stdin."""

import itertools
import os
import random
import signal
import sys
import time
from pathlib import Path
from typing import Any, Final

import msgspec
import ray

from rayraft.errors import ArchiveFenced, RayraftError
from rayraft.lab.chaos.archive.journal import JOURNAL_SUFFIX, RESTORED_FILE, LedgerLine, RestoredState, WriteReply
from rayraft.lab.chaos.archive.ledger import Ledger
from rayraft.lab.local_ray import lab_session
from rayraft.ray.startup.start import start

KILL_LEADER, TAKE_SNAPSHOT = "kill the leader", "take a snapshot"
WRITERS: Final = {"plain-1": False, "plain-2": False, "durable": True}  # whether each uses durability="archive"
WRITE_PAUSE_SECONDS: Final = 0.002
# A durable write triggers an upload at once. Without long pauses, the upload interval would never be tested.
MAX_BURST_SECONDS, MAX_BURST_PAUSE_SECONDS = 1.0, 2.5
BALLAST_MIB: Final = 36  # enough log for a snapshot upload to be due, and a snapshot with two parts


def write(ledger: Any, writer: str, durable: bool, directory: Path) -> None:
    """Append to the ledger until the group is fenced, and record every reply."""
    ledger, burst_end = ledger.options(durability="archive") if durable else ledger, 0.0
    with open(directory / f"{writer}{JOURNAL_SUFFIX}", "ab", buffering=0) as journal:
        for sequence in itertools.count():
            try:
                position, token = ledger.append(writer, sequence)
                reply = WriteReply(writer, sequence, durable, time.time(), position, token)
            except RayraftError as error:
                reply = WriteReply(writer, sequence, durable, time.time(), error=type(error).__name__)
            journal.write(msgspec.json.encode(reply) + b"\n")
            if reply.error == ArchiveFenced.__name__:
                return
            time.sleep(WRITE_PAUSE_SECONDS)
            if durable and time.monotonic() > burst_end:
                time.sleep(random.uniform(0, MAX_BURST_PAUSE_SECONDS))
                burst_end = time.monotonic() + random.uniform(0, MAX_BURST_SECONDS)


def drive(url: str, directory: Path, data_dir: Path, takeover: bool) -> None:
    began = time.monotonic()
    ledger: Any = start(Ledger, name="ledger", data_dir=data_dir, archive=url, takeover=takeover)
    seconds = time.monotonic() - began
    state = RestoredState([LedgerLine(*line) for line in ledger.lines()], ledger.issue_token(), seconds)
    (partial := directory / f"{RESTORED_FILE}.partial").write_bytes(msgspec.json.encode(state))
    partial.rename(directory / RESTORED_FILE)
    task = ray.remote(num_cpus=0, max_retries=0)(write)
    for name, durable in WRITERS.items():
        task.remote(ledger, f"{directory.name}-{name}", durable, directory)
    for request in map(str.strip, sys.stdin):
        if request == KILL_LEADER:
            os.kill(ledger.cluster.leader_report()[0].pid, signal.SIGKILL)
        elif request == TAKE_SNAPSHOT:
            for slot in range(BALLAST_MIB):
                ledger.set_ballast(slot, os.urandom(1 << 20))
            ledger.cluster.take_snapshot()


if __name__ == "__main__":
    with lab_session("local"):
        drive(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3]), takeover=sys.argv[4] == "True")
