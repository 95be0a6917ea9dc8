"""Upgrades of a sharded object on real nodes."""

from collections.abc import Callable
from typing import Any

import pytest

import rayraft
from rayraft.ray.admin import upgrades
from tests.ray.sharding.support import options

__all__ = ["options"]
ACCOUNTS = [f"account-{number}" for number in range(8)]
IN_SECOND_SHARD = "closed-0"


def bank(unit: int, convert: Callable[[Any], Any] | None = None) -> type:
    @rayraft.by_key("balances")
    class Bank:
        def __init__(self) -> None:
            self.balances: dict[str, Any] = {}

        @rayraft.command(key="account")
        def put(self, account: str, euros: int | None) -> None:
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


def before_second_shard(patch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    commit = upgrades.commit_upgrade

    def patched(group: Any, replaces: int, packed: bytes) -> int:
        if group.name == "spread#1":
            action()
        return commit(group, replaces, packed)

    patch.setattr(upgrades, "commit_upgrade", patched)


def test_start_finishes_or_corrects_an_upgrade_that_reached_only_some_shards(options: dict[str, Any]) -> None:
    def check(handle: Any) -> None:
        assert {handle.euros(account) for account in ACCOUNTS} == {5}
        (version,) = {group.leader_report(60)[0].version for group in handle.cluster}
        assert version

    handle: Any = rayraft.start(bank(1), shards=2, **options)
    for account in ACCOUNTS:
        handle.put(account, 5)
    assert "euros" in handle.cluster.upgrade(bank(10, lambda euros: euros * 10), dry_run=True).edited
    assert [group.leader_report(60)[0].version for group in handle.cluster] == [0, 0]
    with pytest.MonkeyPatch.context() as patch:
        before_second_shard(patch, lambda: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            handle.cluster.upgrade(bank(10, lambda euros: euros * 10))
    check(rayraft.start(bank(1), upgrade=False, **options))

    with pytest.MonkeyPatch.context() as patch:
        before_second_shard(patch, lambda: handle.put(IN_SECOND_SHARD, None))
        with pytest.raises(rayraft.UpgradeFailed, match=r"only some shards.*'spread#1'.*TypeError"):
            handle.cluster.groups[1].upgrade(bank(100, lambda dimes: dimes * 10))
    with pytest.raises(rayraft.UpgradeFailed, match="only some shards"):
        handle.cluster.reshard(1)
    handle.cluster.shutdown()  # `start` upgrades only a stopped object by default
    handle = rayraft.start(bank(100, lambda dimes: dimes and dimes * 10), **options)
    check(handle)

    before = {reports[1].pid for reports in handle.cluster.status().values()}
    handle.cluster.restart_nodes(allow_downtime=True)
    assert before.isdisjoint(reports[1].pid for reports in handle.cluster.status().values())
    check(handle)
