"""Store a changed global and a kept `DiskDict` value: ``python -m tests.releases.kept_state COMMIT``."""

import lzma
import sys
from pathlib import Path
from typing import Any

import rayraft
from rayraft.machine.code.modules import Overlay
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling.unpickling import ShippedClasses

FILE = "kept_state.snapshot.xz"
last_id = 0


class Orders:
    def __init__(self) -> None:
        self.carts: Any = rayraft.DiskDict()
        self.current = self.carts.setdefault("ann", [])
        self.place()

    @rayraft.command
    def place(self) -> None:
        global last_id
        last_id += 1
        self.current.append(last_id)


def new_machine(*, blank: bool) -> ObjectMachine:
    """Only a class with stored modules has its globals saved."""
    return ObjectMachine(Orders, names=ShippedClasses(overlay=Overlay({})), blank=blank)


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    with lzma.open(folder / FILE, "wb") as file:
        new_machine(blank=False).save(file)
