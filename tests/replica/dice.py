"""A class whose commands make replicas diverge."""

import random
import time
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
        self.seen.append(random.SystemRandom().randrange(sides))

    @command
    def stamp(self) -> None:
        self.seen.append(time.perf_counter_ns())

    @command
    def address(self) -> None:
        self.seen.append(id(self))

    @query
    def count(self) -> int:
        return len(self.seen)
