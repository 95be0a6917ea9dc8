"""A migration that was left in the class must not convert the data a second time."""

from typing import Any

import pytest

from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.wire.requests import LATEST_RULES, MIGRATE_ONCE_RULES
from tests.machine.disk.support import on_engine
from tests.machine.support import run

SCRIPT = """
import threading, rayraft
class Bank({base}):
    def __init__(self):
        super().__init__()
        self.lock = threading.Lock()
        self.callback = self.read
        self.accounts = {container}(dict(ann=[5]))
    @rayraft.command
    def read(self):
        return self.accounts["ann"][0], {version}
"""
MIGRATION = """
    @classmethod
    def __rayraft_migrate__(cls, old):
        new = cls.__new__(cls)
        vars(new).update(vars(old))
        {statement}
        return new
"""
TO_CENTS = 'new.accounts["ann"][0] *= 100'


class Bank:
    def __init__(self, base: str, container: str) -> None:
        self._fields = {"base": base, "container": container}
        self.machine: ObjectMachine = on_engine(self._class(0, ""))

    def _class(self, version: int, statement: str) -> type:
        source = SCRIPT.format(version=version, **self._fields)
        if statement:
            source += MIGRATION.format(statement=statement)
        namespace: dict[str, Any] = {"__name__": "__main__"}
        exec(compile(source, "script.py", "exec", dont_inherit=True), namespace)
        return namespace["Bank"]

    def upgrade(self, version: int, statement: str = "") -> None:
        packed = pack_class(self._class(version, statement))
        self.machine.upgrades.dry_run(self.machine.upgrades.pickled_state(), packed)
        run(self.machine, UPGRADE_COMMAND, self.machine.version, packed)


@pytest.fixture(params=[("object", "dict"), ("object", "rayraft.DiskDict"), ("rayraft.KeyValue", "dict")], ids=str)
def bank(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Bank:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", LATEST_RULES)
    return Bank(*request.param)


def test_migration_that_stays_in_the_class_is_skipped_until_it_has_been_removed(bank: Bank) -> None:
    bank.upgrade(1, TO_CENTS)
    bank.upgrade(2, TO_CENTS)
    assert run(bank.machine, "read") == (500, 2)
    bank.upgrade(2)
    bank.upgrade(3, TO_CENTS)
    assert run(bank.machine, "read") == (50_000, 3)


def test_older_entry_runs_the_migration_again(bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", MIGRATE_ONCE_RULES - 1)
    bank.upgrade(1, TO_CENTS)
    bank.upgrade(2, TO_CENTS)
    assert run(bank.machine, "read") == (50_000, 2)


def test_edited_migration_runs(bank: Bank) -> None:
    bank.upgrade(1, TO_CENTS)
    bank.upgrade(2, 'new.accounts["ann"][0] *= 10')
    assert run(bank.machine, "read") == (5000, 2)
