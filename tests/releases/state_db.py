"""Store a checkpoint with an index of large rows and an unfinished compaction. The argument is the commit."""

import sys
import tarfile
import tempfile
from pathlib import Path

from rayraft.machine.disk.rows import table_prefix
from rayraft.storage.state.state_db import StateDatabase

ROWS = {table_prefix(1) + b"large": bytes(20_000), table_prefix(1) + b"small": b"value"}
DROPPED = table_prefix(2), table_prefix(3)


def store_sample(folder: Path) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        database = StateDatabase(Path(scratch, "state"))
        database.write({**ROWS, DROPPED[0] + b"large": bytes(20_000)}, freed_bytes=1000)
        database.delete_ranges([DROPPED])
        database.checkpoint(checkpoint := Path(scratch, "checkpoint"))
        database.close()
        folder.mkdir(exist_ok=True)
        with tarfile.open(folder / "state_db.txz", "w:xz") as archive:
            archive.add(checkpoint, checkpoint.name)


if __name__ == "__main__":
    store_sample(Path(__file__).parent / sys.argv[1])
