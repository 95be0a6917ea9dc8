"""Execute the operations of an upgrade on state machines, without Ray."""

from typing import Any

from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.code.classes import pack_class
from rayraft.machine.code.fingerprint import fingerprint_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.sharding.upgrading import ApplyUpgrade, ClassCode, NewClass, ShardClass, TryUpgrade
from tests.machine.support import run


def class_code(cls: type) -> ClassCode:
    return ClassCode(cls.__name__, marked_methods(cls), fingerprint_class(cls, (), {}).parts)


def new_class(cls: type) -> NewClass:
    return NewClass(pack_class(cls), class_code(cls))


def shard_class(machine: ObjectMachine, is_stuck: bool = False) -> ShardClass:
    return ShardClass(machine.version, machine.instance.last_upgrade.packed, class_code(machine.cls), is_stuck)


def execute_on(machine: ObjectMachine, operation: TryUpgrade | ApplyUpgrade) -> Any:
    if isinstance(operation, ApplyUpgrade):
        return run(machine, UPGRADE_COMMAND, operation.replaces, operation.packed, True)
    machine.upgrades.dry_run(machine.upgrades.pickled_state(), operation.packed)
    return operation.packed
