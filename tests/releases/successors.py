"""Store the snapshot of an object whose classes have moved from a script into a module."""

import lzma
import sys
from typing import Any

from rayraft.machine.code.classes import pack_class
from rayraft.machine.code.successors import find_successors
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from tests.machine.support import run, saved
from tests.releases.calls import HERE, PROGRAMS, commit

SAMPLE_NAME = "successors.snapshot.xz"


def run_as_script() -> dict[str, Any]:
    script: dict[str, Any] = {"__name__": "__main__"}
    exec(compile((PROGRAMS / "stock" / "stock.py").read_text(), "stock.py", "exec", dont_inherit=True), script)
    return script


def make_sample() -> bytes:
    from stock import Stock

    script = run_as_script()
    machine = ObjectMachine(script["Stock"])
    run(machine, "add", script["Sku"]("tea"))
    run(machine, UPGRADE_COMMAND, 0, pack_class(Stock, find_successors(Stock, machine.upgrades.stored_classes())))
    return saved(machine)


if __name__ == "__main__":
    sys.path.insert(0, str(PROGRAMS / "stock"))
    path = HERE / commit()[:7] / SAMPLE_NAME
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(lzma.compress(make_sample()))
