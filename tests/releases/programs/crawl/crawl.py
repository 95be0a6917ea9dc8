"""A user's class with every kind of key and value in a DiskDict."""

from dataclasses import dataclass
from decimal import Decimal

import rayraft


@dataclass
class Page:
    title: str
    links: list


class Crawl:
    def __init__(self):
        self.seen = rayraft.DiskDict()
        self.bodies = rayraft.DiskDict()
        self.visits = 0

    @rayraft.command
    def fill(self):
        keys = [None, -1.5, 0, 2**70 + 1, b"\0\xff", "grüße", (1, ("a\0", b""))]
        values = [b"bytes", "text", 3, None, {"price": Decimal("1.10")}, Page("home", []), [0.5]]
        self.seen.update(zip(keys, values, strict=True))
        for number in range(600):  # enough to reach RocksDB's tables and blob files
            self.bodies[number] = b"%d " % number * 300

    @rayraft.command
    def visit(self, link):
        self.visits += 1
        self.seen["grüße"].links.append(link)

    @rayraft.query
    def everything(self):
        return repr(list(self.seen.items())), sum(map(len, self.bodies.values())), self.visits
