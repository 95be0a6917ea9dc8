"""Upgrades of a sharded object on real nodes."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import pytest

import rayraft
from rayraft.machine.routes import slot_for_key
from rayraft.ray.operate import repairing, upgrades
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.long]
ACCOUNTS = [f"account-{number}" for number in range(8)]
IN_SECOND_SHARD = "closed-0"


def bank(unit: int, convert: Callable[[Any], Any] | None = None, crashes_on: int = 0) -> type:
    @rayraft.by_key("balances")
    class Bank:
        def __init__(self) -> None:
            self.balances: dict[str, Any] = {}

        @rayraft.command(key="account")
        def put(self, account: str, euros: int | None) -> None:
            if euros == crashes_on:
                os._exit(139)
            self.balances[account] = euros and euros * unit

        @rayraft.query(key="account")
        def euros(self, account: str) -> Any:
            return self.balances[account] / unit

        if convert:

            @classmethod
            def __rayraft_migrate__(cls, old: Any) -> Any:
                assert convert is not None
                new = cls()
                new.balances = {account: convert(value) for account, value in old.balances.items()}
                return new

    return Bank


@pytest.fixture
def start(start_group: Callable[..., Any]) -> Callable[..., Any]:
    return lambda cls, **options: start_group(cls, "bank", shards=2, nodes=1, supervise=False, **options)


@pytest.fixture
def handle(start: Callable[..., Any]) -> Any:
    started = start(bank(1))
    for account in ACCOUNTS:
        started.put(account, 5)
    return started


def check(handle: Any) -> None:
    assert {handle.euros(account) for account in ACCOUNTS} == {5}
    (version,) = {group.leader_report(60)[0].version for group in handle.cluster}
    assert version
    handle.cluster.shutdown()


def before_second_shard(patch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    commit = upgrades.commit_upgrade

    def patched(group: Any, replaces: int, packed: bytes) -> int:
        if group.name == "bank#1":
            action()
        return commit(group, replaces, packed)

    patch.setattr(upgrades, "commit_upgrade", patched)


def test_start_with_a_corrected_migration_migrates_each_shard_once(handle: Any, start: Callable[..., Any]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        before_second_shard(patch, lambda: handle.put(IN_SECOND_SHARD, None))
        with pytest.raises(rayraft.UpgradeFailed, match=r"only some shards.*'bank#1'.*TypeError"):
            handle.cluster.groups[1].upgrade(bank(100, lambda euros: euros * 100))
    with pytest.raises(rayraft.UpgradeFailed, match="only some shards"):
        handle.cluster.reshard(1)
    handle.cluster.shutdown()
    check(start(bank(100, lambda euros: euros and euros * 100)))


def test_start_finishes_an_interrupted_upgrade(handle: Any, start: Callable[..., Any]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        before_second_shard(patch, lambda: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            handle.cluster.upgrade(bank(100, lambda euros: euros * 100))
    check(start(bank(1), upgrade=False))


@pytest.mark.parametrize("number", [0, 1])
def test_start_repairs_a_stuck_shard_and_upgrades_all(handle: Any, start: Callable[..., Any], number: int) -> None:
    group, owners = handle.cluster.groups[number], handle.cluster.table().owner_of_slots()
    handle.put.remote(next(key for key in "abcdefgh" if owners[slot_for_key(key)] == number), 0)
    until(lambda: repairing.is_stuck(group.reports()), "that the shard is stuck")
    check(start(bank(100, lambda euros: euros * 100, crashes_on=-1)))
