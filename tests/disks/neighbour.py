"""The power fails again and again under a log, while another program syncs files of its own on the same disk.

The file system then also writes pages that the log has not synced, in no order. As root:

    python -m tests.disks.neighbour DIRECTORY COUNT SEED MIN_FILED_BYTES

Each process that opens a log is forked from one that never did, because RocksDB's threads do not survive a fork.
"""

import os
import random
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from rayraft.lab.chaos.testbed.disks import LoopDisk
from rayraft.raft.types import Configuration, Entry, EntryKind, HardState, SnapshotMeta
from rayraft.storage.log import rocks_store
from rayraft.storage.log.rocks_store import RocksLogStore
from rayraft.storage.log.torn_tail import has_intact_tail

GROUP = Configuration(voters=(1,))
DOUBTFUL = "doubtful"
FILL = random.Random(1).randbytes(1 << 20)


def entry(index: int, term: int, size: int) -> Entry:
    """Return an entry whose bytes follow from its index and term, so that a reader can tell whether it is right."""
    at = (index * 7919 + term * 104_729) % (len(FILL) - size)
    return Entry(index, term, EntryKind.COMMAND, FILL[at : at + size])


def use(path: Path, turn: int, synced: int, say: Callable[[object], None]) -> None:
    """Say what is wrong with the log after the power loss in the term ``turn - 1``, then write until the next one.

    ``synced`` is the last index that was said to be synced, and so is each that this says. Also says whether the end of
    the log was in doubt. Now and then the end of the log is replaced.
    """
    if turn > 1 and not has_intact_tail(path / "rocksdb"):
        say(DOUBTFUL)
    log = RocksLogStore(path, GROUP, owner="disk", create=turn == 1)
    last = log.last_index()
    if last < synced:
        say(f"{last} entries are left of {synced} that were synced")
    if synced and log.hard_state().term < turn - 1:
        say(f"the vote of term {turn - 1} is gone: {log.hard_state()}")
    for found in log.entries(log.first_index(), last + 1, 1 << 40):
        if found != entry(found.index, found.term, len(found.data)):
            say(f"entry {found.index} of term {found.term} is wrong")
    log.write(HardState(turn, turn, last), [])
    log.compact(SnapshotMeta(last, log.term(last), GROUP), last + 1)  # this syncs
    say(last)
    rng, committed = random.Random(turn), last
    size, count = rng.choice([(100_000, 400), (100_000, 100), (30_000, 400), (1_000, 1_000), (50, 10), (3_000, 5)])
    while True:
        low = max(committed + 1, log.last_index() + 1 - rng.choice([0, 0, 0, 3]))
        log.write(HardState(turn, turn, committed), [entry(low + number, turn, size) for number in range(count)])
        if rng.random() < 0.7:
            log.sync()
            committed = log.last_index()
            say(committed)


def forked(work: Callable[[Callable[[object], None]], None]) -> tuple[int, int]:
    """Do ``work`` in a child. Return its process id, and a pipe with the lines that it says."""
    reader, writer = os.pipe()
    if child := os.fork():
        os.close(writer)
        return child, reader
    try:
        work(lambda words: os.write(writer, f"{words}\n".encode()) and None)
    except BaseException as error:
        os.write(writer, f"{type(error).__name__}: {error}\n".encode())
    finally:
        os._exit(0)


def ended(child: int, reader: int) -> list[str]:
    with open(reader) as lines:
        said = lines.read().splitlines()
    os.waitpid(child, 0)
    return said


def sync_beside(disk: LoopDisk, rng: random.Random) -> None:
    """Change a file at random places, and sync it, for a moment."""
    with open(disk.mount_point / "other", "wb", 0) as other:
        end = time.monotonic() + rng.uniform(0.05, 0.2)
        while time.monotonic() < end:
            other.truncate(other.seek(4096 * rng.randrange(1000)))
            other.write(b"x" * 100)
            os.fsync(other)


def power_losses(disk: LoopDisk, count: int, seed: int) -> Iterator[list[str]]:
    """Let the power fail ``count`` times. Yield what `use` says after each."""
    rng, synced = random.Random(seed), 0
    for turn in range(1, count + 2):
        child, reader = forked(lambda say, turn=turn, synced=synced: use(disk.mount_point / "log", turn, synced, say))  # type: ignore[misc]
        said = b""
        while not said.endswith(b"\n") or not said.split()[-1].isdigit():  # it does not write yet
            if not (more := os.read(reader, 1 << 16)):
                break
            said += more
        if turn > count:
            os.kill(child, 9)
        else:
            sync_beside(disk, rng)
            os.kill(child, 9)
            disk.lose_power()
        lines = [*said.decode().splitlines(), *ended(child, reader)]
        if turn <= count and (problem := disk.mount_again()):
            raise OSError(problem)
        synced = max([synced, *(int(line) for line in lines if line.isdigit())])
        if turn > 1:
            yield [line for line in lines if not line.isdigit() and "DiskFailed" not in line]


def main() -> None:
    directory, count, seed = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    rocks_store.MIN_FILED_BYTES = int(sys.argv[4])
    directory.mkdir(exist_ok=True)
    disk = LoopDisk(directory / "image", directory / "disk")
    if problem := disk.create(800 << 20):
        sys.exit(f"no disk: {problem}")
    try:
        doubtful = 0
        for turn, said in enumerate(power_losses(disk, count, seed), 1):
            doubtful += DOUBTFUL in said
            if wrong := [line for line in said if line != DOUBTFUL]:
                sys.exit(f"WRONG after power loss {turn}: {wrong}")
            print(f"{turn} power losses, {doubtful} with a doubtful end", flush=True)
    finally:
        disk.unmount()


if __name__ == "__main__":
    main()
