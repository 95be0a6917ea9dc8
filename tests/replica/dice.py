"""A class whose commands make replicas diverge."""

import resource
import ssl
from typing import Any

from rayraft.machine.api.decorators import command, query


class Dice:
    """Has every kind of wrong command that three replicas in one process can show."""

    def __init__(self) -> None:
        self.seen: list[Any] = []

    @command
    def keep(self, value: Any) -> None:
        self.seen.append(value)

    @command
    def roll(self, sides: int) -> None:
        self.seen.append(int.from_bytes(ssl.RAND_bytes(16)) % sides)  # native code has its own random source

    @command
    def stamp(self) -> None:
        usage = resource.getrusage(resource.RUSAGE_SELF)  # unlike the clocks of `time`, it ignores the entry
        self.seen.append(usage.ru_utime + usage.ru_stime)

    @command
    def address(self) -> None:
        self.seen.append(id(self))

    @query
    def count(self) -> int:
        return len(self.seen)
