"""The releases of a user's class whose migrations, settings and counters all show in its answers."""

import random
from dataclasses import dataclass, replace
from typing import Any

from tests.model.programs import DICT, DISK_DICT, SCRIPT

_SOURCE = """
import rayraft

@rayraft.by_key("bills")
class Store:
    def __init__(self):
        self.bills = {container}()
        self.fee = 5 * {unit}
        self.collected = 0
        self.coupons = {{}}  # if has_new_attribute

    @rayraft.command(key="customer")
    def order(self, customer, euros):
        euros -= self.coupons.get(customer, 0)  # if has_new_attribute
        self.collected += self.fee  # if collects
        self.bills[customer] = self.bills.get(customer, 0) + euros * {unit} + self.fee
        return self.bills[customer] / {unit}

    @rayraft.command(key="customer")
    def ban(self, customer):
        self.bills[customer] = None

    @rayraft.query(merge=list)
    def books(self):
        return {{name: bill and bill / {unit} for name, bill in self.bills.items()}}, self.collected / {unit}

    @rayraft.query(merge=max)
    def release(self):
        return {number}

    def __rayraft_split__(self):
        return {{"collected": 0}}

    def __rayraft_merge__(self, other):  # if merges
        self.collected += other.collected  # if merges
"""
_MIGRATION = """
    @classmethod
    def __rayraft_migrate__(cls, old):
        target_unit = {unit}  # each release has its own migration, because an unedited one is skipped
        new = cls()
        vars(new).update(vars(old), fee=old.fee * 2, collected=old.collected * 2)
        for name in list(new.bills):
            if new.bills[name] is None: continue  # if handles_bans
            new.bills[name] *= 2
        return new
"""


@dataclass(frozen=True)
class Release:
    """Every release gives the same answers, in euros, if each migration has run exactly once on each shard."""

    container: str
    collects: bool  # it keeps a counter on each shard
    merges: bool
    number: int = 0
    unit: int = 1  # of the stored amounts, per euro
    migrates: bool = False
    handles_bans: bool = True  # otherwise the migration fails on the shards that have a banned customer
    has_new_attribute: bool = False
    origin = SCRIPT

    @classmethod
    def draw(cls, rng: random.Random) -> Release:
        return cls(rng.choice((DICT, DICT, DISK_DICT)), collects=rng.random() < 0.7, merges=rng.random() < 0.7)

    def draw_successor(self, rng: random.Random) -> Release:
        new = replace(self, number=self.number + 1, migrates=False, handles_bans=True)
        migration = replace(new, migrates=True, unit=2 * self.unit, handles_bans=rng.random() < 0.5)
        return rng.choice((migration, migration, replace(new, merges=True), replace(new, has_new_attribute=True)))

    def source(self) -> str:
        text = (_SOURCE + _MIGRATION * self.migrates).format(**vars(self))
        lines = (line.partition("  # if ") for line in text.splitlines())
        return "\n".join(code for code, _, condition in lines if not condition or getattr(self, condition))

    def plain_instance(self) -> Any:
        namespace: dict[str, Any] = {"__name__": "plain"}
        exec(replace(self, container=DICT).source(), namespace)
        return namespace["Store"]()
