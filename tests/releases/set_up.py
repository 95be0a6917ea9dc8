"""Store a snapshot of a class whose constructor changes a setting: ``python -m tests.releases.set_up COMMIT``."""

import decimal
import io
import lzma
import sys
from pathlib import Path

from rayraft.machine.objects import ObjectMachine

FILE = "set_up.snapshot.xz"


class Till:
    def __init__(self) -> None:
        decimal.getcontext().prec = 4
        self.shares: list[str] = []

    def split(self, people: int) -> list[str]:
        self.shares.append(str(decimal.Decimal(1) / people))
        return self.shares


if __name__ == "__main__":
    machine = ObjectMachine(Till)
    machine.instance.obj.split(3)
    machine.save(snapshot := io.BytesIO())
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(snapshot.getvalue()))
