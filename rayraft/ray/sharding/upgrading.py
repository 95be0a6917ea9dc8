"""Upgrade the class of a sharded object, by executing the plans of `rayraft.sharding.upgrading`."""

from collections.abc import Sequence
from contextlib import closing
from typing import Any

from rayraft.client.upgrading import log_report, try_upgrade
from rayraft.errors import NoQuorum, UpgradeFailed
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.code.classes import attach_sources
from rayraft.machine.code.fingerprint import fingerprint_class
from rayraft.machine.pickling.by_value import dumps_without_source
from rayraft.machine.sharding.routing_table import ROUTING_TABLE, decode_table
from rayraft.machine.upgrade_report import UpgradeReport
from rayraft.ray.admin import poison_commands, upgrades
from rayraft.ray.admin.actors import map_concurrently
from rayraft.ray.admin.deadlines import independent_deadline, seconds_left
from rayraft.ray.admin.group import GroupActors, newest_class_report
from rayraft.ray.discovery.names import object_name_of
from rayraft.ray.sharding.sender import CommandSender
from rayraft.ray.spec import NodeReport
from rayraft.sharding import upgrading
from rayraft.sharding.manifest import read_manifest
from rayraft.sharding.operations import Concurrently, Plan, ShardCommand, Value, run_plan
from rayraft.sharding.resharding import abort_move
from rayraft.sharding.upgrading import AbortMove, ApplyUpgrade, ClassCode, NewClass, ReadClasses, ShardClass, TryUpgrade

LEADER_TIMEOUT_SECONDS = 120.0  # so that a long operation, such as a reshard, reports a shard without a quorum


def upgrade_shards(
    groups: Sequence[GroupActors], cls: type, *, ignore_unreachable: bool, addressed: int | None = None
) -> int:
    """Upgrade an object, given all its shards, and return the class version."""
    version, report = _run_upgrade(groups, cls, ignore_unreachable, addressed, dry_run=False)
    log_report(object_name_of(groups[0].name), cls, report)
    return version


def rehearse_on_shards(
    groups: Sequence[GroupActors], cls: type, *, ignore_unreachable: bool, addressed: int | None = None
) -> UpgradeReport:
    """Like `upgrade_shards`, but only try the class."""
    return _run_upgrade(groups, cls, ignore_unreachable, addressed, dry_run=True)[1]


def _run_upgrade(
    groups: Sequence[GroupActors], cls: type, ignore_unreachable: bool, addressed: int | None, *, dry_run: bool
) -> tuple[int, UpgradeReport]:
    """Return the class version, and the report of the first shard on which the class was tried."""
    marked_methods(cls)
    sources = upgrades.sources_of(attach_sources(dumps_without_source((cls, (), {})), cls, (), {}))
    reports = [report for report, _ in map_concurrently(_class_report, groups)]
    nodes = [(group, report.node_id) for group, report in zip(groups, reports, strict=True)]
    version = max(report.version for report in reports)
    newest = [each for each, report in zip(nodes, reports, strict=True) if report.version == version]
    codes = [upgrades.fetch_code(group, node, list(sources), strict=True) for group, node in nodes]
    modules = sorted({*sources}.union(*(code.modules for code in codes if not isinstance(code, Exception))))
    new = NewClass(
        upgrades.pack_with_successors(cls, nodes),
        ClassCode(cls.__name__, marked_methods(cls), fingerprint_class(cls, modules, sources).parts),
        any(upgrades.stored_class_differences(group, node, cls, strict=False) for group, node in newest),
    )
    executor = UpgradeExecutor(groups, cls, modules, ignore_unreachable=ignore_unreachable, dry_run=dry_run)
    version = executor.run(upgrading.upgrade(new, addressed=addressed, dry_run=dry_run))
    return version, next(iter(executor.reports), UpgradeReport())


def has_unfinished_upgrade(groups: Sequence[GroupActors]) -> bool:
    """Return whether `finish_upgrade` has work to do. A stuck shard needs an operator's repair first."""
    reports = map_concurrently(_class_report, groups)
    if any(is_stuck for _, is_stuck in reports):
        return False
    versions, manifest = {report.version for report, _ in reports}, UpgradeExecutor(groups).run(read_manifest())
    return len(versions) > 1 or bool(manifest and (manifest.is_upgrading or manifest.class_version not in versions))


def finish_upgrade(groups: Sequence[GroupActors]) -> None:
    """Finish an interrupted upgrade, if any. Raises UpgradeFailed if the shards remain different."""
    if has_unfinished_upgrade(groups):
        UpgradeExecutor(groups).run(upgrading.finish_upgrade())


def _class_report(group: GroupActors) -> tuple[NodeReport, bool]:
    """Return the report of a node that runs the group's current class, and whether the group is stuck."""
    if poison_commands.is_stuck(reports := group.quick_reports()):
        return newest_class_report(reports), True
    return group.leader_report(seconds_left(LEADER_TIMEOUT_SECONDS))[0], False


class UpgradeExecutor:
    """Executes each operation within the time that remained at its creation, however many shards there are."""

    def __init__(
        self,
        groups: Sequence[GroupActors],
        cls: type | None = None,
        modules: Sequence[str] = (),
        *,
        ignore_unreachable: bool = False,
        dry_run: bool = False,
    ) -> None:
        self._groups, self._cls, self._modules, self._ignore_unreachable = (
            groups,
            cls,
            list(modules),
            ignore_unreachable,
        )
        self._dry_run, self._timeout_s = dry_run, seconds_left()
        self.reports: list[UpgradeReport] = []  # one for each shard on which the given class was tried

    def run(self, plan: Plan[Value]) -> Value:
        return run_plan(plan, self.execute)

    def execute(self, operation: Any) -> Any:
        with independent_deadline(self._timeout_s):
            match operation:
                case ReadClasses():
                    return list(map_concurrently(self._read_class, self._groups))
                case AbortMove():
                    table = self.execute(ShardCommand(0, ROUTING_TABLE, (), is_query=True))
                    return table and decode_table(table).move and self.run(abort_move(len(self._groups)))
                case ShardCommand() | Concurrently():
                    with closing(CommandSender(self._shard)) as sender:
                        return sender.execute(operation, self._timeout_s)
            group = self._groups[operation.group]
            try:
                return (self._try if isinstance(operation, TryUpgrade) else self._apply)(group, operation)
            except UpgradeFailed as error:
                raise UpgradeFailed(f"{group.name!r}: {error}") from error.__cause__

    def _shard(self, number: int) -> GroupActors:
        if number >= len(self._groups):
            raise UpgradeFailed("a shard was added meanwhile. Upgrade again after resharding has finished")
        return self._groups[number]

    def _read_class(self, group: GroupActors) -> ShardClass:
        while True:
            report, is_stuck = _class_report(group)
            code = upgrades.fetch_code(group, report.node_id, self._modules, strict=True)
            packed = upgrades.ask_node(group, report.node_id, "upgraded_class")
            for answer in (code, packed):
                if isinstance(answer, Exception):
                    raise NoQuorum(f"{group.name!r} did not report its class ({answer!r}). Try again")
            if _class_report(group)[0].version == report.version:  # otherwise the answers may describe two classes
                described = ClassCode(report.machine, report.methods, code.parts)
                return ShardClass(report.version, packed, described, is_stuck)

    def _try(self, group: GroupActors, operation: TryUpgrade) -> bytes:
        report, is_stuck = _class_report(group)
        options = {"ignore_unreachable": self._ignore_unreachable or operation.is_committed, "dry_run": self._dry_run}
        target = (
            poison_commands.StuckTarget(group, **options)
            if is_stuck
            else upgrades.GroupTarget(group, report, **options)
        )
        cls = None if operation.is_committed else self._cls
        trial = try_upgrade(target, operation.packed, cls, with_diff=self._dry_run and not self.reports)
        if cls is not None or self._dry_run:
            self.reports.append(trial.report)
        return trial.packed

    def _apply(self, group: GroupActors, operation: ApplyUpgrade) -> int:
        if poison_commands.is_stuck(group.quick_reports()):
            return poison_commands.repair_by_upgrade(
                group, operation.packed, ignore_unreachable=self._ignore_unreachable
            )
        return upgrades.commit_upgrade(group, operation.replaces, operation.packed)
