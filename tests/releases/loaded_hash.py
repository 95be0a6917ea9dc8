"""Store a snapshot that ends with its object's hash: ``python -m tests.releases.loaded_hash COMMIT``."""

import lzma
import sys
from pathlib import Path

from tests.machine.support import replicated, run, saved
from tests.replica.faults.test_loaded_digests import Indexed, StableIndexed

FILES = {Indexed: "changed_by_loading.snapshot.xz", StableIndexed: "kept_by_loading.snapshot.xz"}


def make(cls: type) -> bytes:
    machine = replicated(cls)
    run(machine.machine, "note")
    return saved(machine)


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    for cls, file in FILES.items():
        (folder / file).write_bytes(lzma.compress(make(cls)))
