"""A sandbox group as the target of `rayraft.client.upgrading`."""

from typing import Any

from rayraft.client.client import Client
from rayraft.client.upgrading import upgrade_call, upgrade_error
from rayraft.errors import ClassNotLoadable, UpgradeFailed
from rayraft.machine.code.classes import LoadedClass, shipped_sources
from rayraft.machine.code.migration import new_attributes
from rayraft.machine.code.modules import pack_sources
from rayraft.machine.code.successors import find_successors
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.upgrade_report import UpgradeReport, describe_upgrade
from rayraft.testing.blueprint import Blueprint
from rayraft.testing.node import SANDBOX_NODE_ID, LocalNode


class SandboxTarget:
    """Each step runs with the modules of the current class in place, as on a node. The test may have replaced them."""

    node = SANDBOX_NODE_ID

    def __init__(self, name: str, blueprint: Blueprint, node: LocalNode, client: Client, timeout_s: float) -> None:
        self.name, self._blueprint, self._local_node = name, blueprint, node
        self._client, self._timeout_s = client, timeout_s

    def pack(self, cls: type) -> bytes:
        stored = self._local_node.with_machine(lambda machine: machine.upgrades.stored_classes())
        return self._blueprint.pack(cls, find_successors(cls, stored))

    def ask(self, operation: str, *arguments: Any) -> Any:
        try:
            return self._local_node.with_machine(lambda machine: getattr(self, f"_{operation}")(machine, *arguments))
        except (UpgradeFailed, ClassNotLoadable) as refusal:
            return refusal

    def describe(self, packed: bytes, cls: type) -> UpgradeReport | Exception:
        report: UpgradeReport | Exception = self.ask("describe_upgrade", packed)
        return report

    def try_class(self, packed: bytes) -> int:
        if isinstance(version := self.ask("try_upgrade", packed), Exception):
            raise upgrade_error(self.node, packed, version)
        return int(version)

    def commit(self, replaces: int, packed: bytes) -> int:
        current: LoadedClass = self._local_node.with_machine(lambda machine: machine.instance.loaded_class)
        with current.using_stored_modules():
            result = self._client.command(upgrade_call(replaces, packed), self._timeout_s)
            version: int = result.result(self._timeout_s)
        self._local_node.start_replay_here()
        return version

    # --- the node's operations ----------------------------------------------------------------------------------------

    def _new_attributes(self, machine: ObjectMachine, packed: bytes) -> Any:
        instance = machine.instance
        return new_attributes(instance.obj, instance.load_packed_class(packed), self._blueprint.founding)

    def _left_behind(self, machine: ObjectMachine, packed: bytes) -> list[str]:
        return machine.upgrades.lost_classes(packed)

    def _describe_upgrade(self, machine: ObjectMachine, packed: bytes) -> UpgradeReport:
        return describe_upgrade(machine.instance, packed, self._blueprint.founding)

    def _stored_sources(self, machine: ObjectMachine) -> bytes:
        return pack_sources(shipped_sources(machine.cls))

    def _try_upgrade(self, machine: ObjectMachine, packed: bytes) -> int:
        state, losses = machine.upgrades.prepare(machine.instance.load_packed_class(packed))
        machine.upgrades.dry_run(state, packed, losses=losses)
        return machine.version
