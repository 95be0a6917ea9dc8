"""A class and its upgrade, which converts euros to cents."""

from __future__ import annotations

import rayraft


class Euros:
    def __init__(self) -> None:
        self.total = 5

    @rayraft.command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total


class Cents(Euros):
    @classmethod
    def __rayraft_migrate__(cls, old: Euros) -> Cents:
        new = cls()
        new.total = old.total * 100
        return new
