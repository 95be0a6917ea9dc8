"""Store the snapshot of a `KeyValue` subclass with an attribute of its own."""

import lzma

import rayraft
from rayraft.machine.objects import ObjectMachine
from tests.machine.support import run, saved
from tests.releases.calls import HERE, commit

SAMPLE_NAME = "subclass.snapshot.xz"


class Counted(rayraft.KeyValue):
    writes = 0

    @rayraft.command
    def write(self, key: str) -> int:
        self.writes += 1
        self.put(key, self.writes)
        return self.writes


if __name__ == "__main__":
    run(machine := ObjectMachine(Counted), "write", "a")
    path = HERE / commit()[:7] / SAMPLE_NAME
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(lzma.compress(saved(machine)))
