"""Store a shard whose split hook has named an attribute: ``python -m tests.releases.split_attributes COMMIT``."""

import lzma
import sys
from pathlib import Path

import rayraft
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.wire.requests import LATEST_RULES
from tests.machine.shards import Shards
from tests.machine.support import saved

FILE = "split_attributes.snapshot.xz"


@rayraft.by_key("tickets")
class BoxOffice:
    def __init__(self) -> None:
        self.tickets: dict[str, int] = {}
        self.sold = 0

    @rayraft.command(key="buyer")
    def sell(self, buyer: str) -> tuple[int, int]:
        self.tickets[buyer] = self.tickets.get(buyer, 0) + 1
        self.sold += 1
        return self.tickets[buyer], self.sold

    def __rayraft_split__(self) -> dict[str, int]:
        return {"sold": 0}

    def __rayraft_merge__(self, other: BoxOffice) -> None:
        self.sold += other.sold


if __name__ == "__main__":
    APPLY_CONTEXT.rules = LATEST_RULES
    shards = Shards(BoxOffice, 2)
    shards.call("sell", "ann")
    machine = shards.owner("ann")
    assert machine is not None
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(saved(machine)))
