"""Store the commands and final snapshots of a group that was sharded online, upgraded and shrunk."""

import lzma
import sys
from typing import Any

import msgspec

from rayraft.machine.calls import encode_call
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.sharding.operations import ShardCommand
from rayraft.sharding.upgrading import ApplyUpgrade, ReadClasses, TryUpgrade, upgrade
from tests.machine.shards import Shards
from tests.machine.support import saved
from tests.releases.calls import HERE, PROGRAMS, commit
from tests.sharding.upgrade_support import execute_on, new_class, shard_class

SAMPLE_NAME = "shard_logs.msgpack.xz"
USERS = [f"user-{number}" for number in range(20)]


class UpgradableShards(Shards):
    def _execute(self, operation: Any) -> Any:
        if isinstance(operation, ReadClasses):
            return [shard_class(machine) for machine in self.machines]
        if isinstance(operation, TryUpgrade):
            return execute_on(self.machines[operation.group], operation)
        if isinstance(operation, ApplyUpgrade):
            operation = ShardCommand(operation.group, UPGRADE_COMMAND, (operation.replaces, operation.packed, True))
        return (yield from super()._execute(operation))


def make_sample() -> dict[str, Any]:
    from wallets import Wallets, WalletsInCents

    shards = UpgradableShards(Wallets)
    shards.machines = [ObjectMachine(Wallets)]  # not yet a shard
    steps = [step for user in USERS for step in shards._execute(ShardCommand(0, "deposit", (user, 5)))]
    plan: Any = upgrade(new_class(WalletsInCents))
    steps += [*shards.steps(3), *shards._drive(plan), *shards.steps(2)]
    return {
        "python": sys.version_info[:2],
        "log": [(step.group, encode_call(step.method, step.args, {})) for step in steps if not step.is_query],
        "snapshots": [saved(machine) for machine in shards.machines],
        "digests": [machine.digest() for machine in shards.machines],
    }


if __name__ == "__main__":
    sys.path.insert(0, str(PROGRAMS / "wallets"))
    path = HERE / commit()[:7] / SAMPLE_NAME
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(lzma.compress(msgspec.msgpack.encode(make_sample())))
