"""Store a snapshot with a command's decimal context: ``python -m tests.releases.decimal_context COMMIT``."""

import decimal
import lzma
import sys
from pathlib import Path

from rayraft.machine.objects import ObjectMachine
from tests.machine.support import run, saved

FILE = "decimal_context.snapshot.xz"


class Calculator:
    def be_strict(self, digits: int) -> None:
        decimal.getcontext().prec = digits
        decimal.getcontext().traps[decimal.FloatOperation] = True

    def divide(self, number: float, by: int) -> str:
        return str(decimal.Decimal(number) / by)


if __name__ == "__main__":
    machine = ObjectMachine(Calculator)
    run(machine, "be_strict", 3)
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(saved(machine)))
