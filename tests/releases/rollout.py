"""Store the snapshot of a first shard whose upgrade has not reached the other two shards."""

import importlib
import lzma
import sys

from tests.machine.support import saved
from tests.releases.calls import HERE, PROGRAMS, commit
from tests.sharding.test_upgrading import Banks

SAMPLE_NAME = "rollout.snapshot.xz"

if __name__ == "__main__":
    sys.path.insert(0, str(PROGRAMS / "till"))
    till = importlib.import_module("till")
    banks = Banks(till.Euros)
    banks.pause_before(1, till.Cents)
    (directory := HERE / commit()[:7]).mkdir(exist_ok=True)
    (directory / SAMPLE_NAME).write_bytes(lzma.compress(saved(banks.machines[0])))
