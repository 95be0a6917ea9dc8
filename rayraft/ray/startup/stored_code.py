"""Compares the class passed to `start` with the code that an existing object runs, and upgrades or refuses."""

import logging
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rayraft.errors import GroupExists, NoQuorum, UpgradeFailed
from rayraft.machine.code.remedies import refusing_with_arguments
from rayraft.ray.admin.actors import map_concurrently
from rayraft.ray.admin.cluster import Cluster, Found, Origin
from rayraft.ray.admin.deadlines import deadline_expired, deadline_extended, independent_deadline, poll, seconds_left
from rayraft.ray.admin.group import newest_class_report
from rayraft.ray.admin.upgrades import code_differences, stored_class_differences, upgrade_built_in_class
from rayraft.ray.discovery.names import is_shard, object_name_of
from rayraft.ray.sharding.upgrading import finish_upgrade, upgrade_shards
from rayraft.ray.spec import NodeReport
from rayraft.ray.startup.initial_class import is_built_in
from rayraft.ray.startup.options import StartOptions
from rayraft.ray.startup.resume_marker import wait_until_resumed
from rayraft.versions import __version__

log = logging.getLogger("rayraft")
MAX_CHANGED_NAMES_SHOWN = 6  # maximum number of changed class members named in a message


class Comparison(NamedTuple):
    report: NodeReport  # of a node that runs the group's current class
    edits: list[str]  # the parts of the caller's class that differ from it
    is_other: bool = False  # the group runs a class with another name, which only ``upgrade=True`` replaces


def reconcile_code(groups: Mapping[Cluster, Found], options: StartOptions) -> None:
    """Upgrade an existing object to the code passed to `start`, or raise GroupExists if it would run other code.

    ``groups`` has all its shards, in order. If nothing is upgraded, an interrupted upgrade of the shards is finished.
    Also raises UpgradeFailed or NoQuorum. The caller then stops the shards that it has started, but not a single group.
    """
    first, found = next(iter(groups)), [*groups.values()]
    is_sharded = len(groups) > 1 or is_shard(first.name)
    is_resumed = all(each.origin is not Origin.RUNNING for each in found)
    is_stuck = any(each.stuck for each in found)
    # By default, a running object keeps its code for its other clients, unless it is stuck and may await a fix.
    may_upgrade = (is_resumed or is_stuck) if options.upgrade is None else options.upgrade
    if may_upgrade:
        with refusing_with_arguments(options.cls, options.args, options.kwargs):
            _upgrade_if_edited(groups, options, is_resumed=is_resumed, is_stuck=is_stuck)
        return
    for group, each in groups.items():
        _report_if_stuck(group, each)
    if is_sharded:
        try:
            finish_upgrade([*groups])
        except UpgradeFailed as error:
            log.error(f"{object_name_of(first.name)!r}: {error}")  # not raised: correcting the data takes a handle
            return
    check_running_code(first, groups[first], options)


def check_running_code(cluster: Cluster, found: Found, options: StartOptions) -> None:
    """Raise GroupExists if a group runs other code than the caller's, and the caller has not said which one to keep."""
    if options.upgrade is not None or found.stuck or not _should_compare(found, options):
        return
    if _running_code_error(cluster, found, options) is None:
        return
    if found.origin is Origin.RUNNING:  # of many workers with the same edit, the one that has resumed it upgrades it
        with deadline_extended(), independent_deadline(options.start_timeout_s):
            wait_until_resumed(object_name_of(cluster.name))
    if error := _running_code_error(cluster, found, options):
        raise error


def _running_code_error(cluster: Cluster, found: Found, options: StartOptions) -> GroupExists | None:
    report, edits, is_other = _compare(cluster, found, options)
    if _are_both_built_in(report, options):
        return None
    if is_other:
        return _other_class_error(cluster, report, options)
    edits = _own_edits(edits)
    if not edits:
        return None
    return GroupExists(
        f"{object_name_of(cluster.name)!r} is already running with other code for {options.cls.__name__} (version "
        f"{report.version}; edited: {_format_edits(edits)}). Pass upgrade=True to switch it to your code and keep its "
        "data, or upgrade=False to use the code that it runs"
    )


def _own_edits(edits: Sequence[str]) -> list[str]:
    """Leave out the parts of a built-in base class, which the caller has not edited."""
    return [part for part in edits if not part.removeprefix("the module ").startswith("rayraft.")]


def _are_both_built_in(report: NodeReport, options: StartOptions) -> bool:
    """The group may run another version of the class, or have converted its `KeyValue` to a `DiskKeyValue`."""
    is_built_in_there = report.class_module.partition(".")[0] == "rayraft"
    has_same_name = options.cls.__name__ in (report.machine, report.machine.removeprefix("Disk"))
    return is_built_in(options.cls.__module__) and is_built_in_there and has_same_name


def _other_class_error(cluster: Cluster, report: NodeReport, options: StartOptions) -> GroupExists:
    name = options.cls.__name__
    return GroupExists(
        f"{object_name_of(cluster.name)!r} has the class {report.machine} (version {report.version}), not {name}. "
        f"Start it with {report.machine}, or pass upgrade=False to keep that class or upgrade=True to switch to {name}"
    )


def _upgrade_if_edited(
    groups: Mapping[Cluster, Found], options: StartOptions, *, is_resumed: bool, is_stuck: bool
) -> None:
    first = next(iter(groups))
    is_sharded = len(groups) > 1 or is_shard(first.name)

    def compare(group: Cluster) -> Comparison:
        return _compare_with_stored_classes(group, groups[group], options)

    compared = [group for group in groups if _should_compare(groups[group], options)]
    results = map_concurrently(compare, compared) if is_sharded else [*map(compare, compared)]
    edits = [*dict.fromkeys(part for result in results for part in result.edits)]
    is_other = bool(results) and all(result.is_other for result in results)
    # The repair of a stuck group needs a handle.
    if is_other and not is_stuck and not _are_both_built_in(results[0].report, options):
        if not is_sharded:
            first.shutdown()
        raise _other_class_error(first, results[0].report, options)
    ignore_unreachable = is_resumed and not is_stuck
    try:
        if not edits:
            if is_sharded:
                finish_upgrade([*groups])
            return
        if is_sharded:
            version = upgrade_shards([*groups], options.cls, ignore_unreachable=ignore_unreachable)
        else:
            version = first.upgrade(options.cls, ignore_unreachable=ignore_unreachable, timeout=seconds_left())
    except UpgradeFailed as error:
        if not is_resumed:
            raise
        if not is_sharded:
            if newest_class_report(first.status()).version != results[0].report.version:
                raise  # another client has upgraded it, and is using it
            first.shutdown()
        raise _shut_down_again_error(error) from None
    log.warning(describe_upgrade(object_name_of(first.name), options.cls, version, edits))


def upgrade_restored_class(groups: Sequence[Cluster]) -> None:
    """Bring a restored object of a built-in class up to date, now that its stored code has replayed its log."""
    first = groups[0]

    def upgrade_to(cls: type) -> None:
        if len(groups) > 1 or is_shard(first.name):
            upgrade_shards(groups, cls, ignore_unreachable=True)
        else:
            first.upgrade(cls, ignore_unreachable=True, timeout=seconds_left())

    try:
        upgrade_built_in_class(groups, upgrade_to)
    except UpgradeFailed as error:  # not raised, because the data is restored and can be read
        log.error(f"{object_name_of(first.name)!r} was restored, but keeps its stored code: {error}")


def _should_compare(found: Found, options: StartOptions) -> bool:
    """Return False for a group that has just got the caller's class."""
    return bool(options.restore_from or options.backup_class) or found.origin is not Origin.NEW


def _compare(cluster: Cluster, found: Found, options: StartOptions) -> Comparison:
    """Raises NoQuorum, unless the group is stuck: its repair needs a handle, even if its nodes hang."""
    if found.stuck:
        return _compare_with_node(cluster, newest_class_report(cluster.quick_reports()), options, strict=False)
    for _ in poll():
        report, _status = cluster.leader_report(seconds_left())
        try:
            return _compare_with_node(cluster, report, options, strict=True)
        except NoQuorum as error:
            if deadline_expired() or error.__cause__ is None:  # otherwise the leader has just failed
                raise
    raise NoQuorum(f"the leaders of {cluster.name!r} keep failing. Check `rayraft status`, and start it again")


def _compare_with_node(cluster: Cluster, report: NodeReport, options: StartOptions, *, strict: bool) -> Comparison:
    if report.machine != options.cls.__name__ and not options.upgrade:
        return Comparison(report, [], is_other=True)
    founding = options.spec_template.machine
    return Comparison(report, code_differences(cluster, report.node_id, options.cls, founding, strict=strict))


def _compare_with_stored_classes(cluster: Cluster, found: Found, options: StartOptions) -> Comparison:
    """Like `_compare`, but also look for edits in the classes of the stored objects."""
    result = _compare(cluster, found, options)
    if not (result.edits or result.is_other):
        edits = stored_class_differences(cluster, result.report.node_id, options.cls, strict=not found.stuck)
        result = result._replace(edits=edits)
    if not result.edits:
        _report_if_stuck(cluster, found)
    return result


def _report_if_stuck(cluster: Cluster, found: Found) -> None:
    if found.stuck:
        log.error(f"{cluster.name!r} is running but unavailable: {found.stuck}")


def _format_edits(changed: Sequence[str]) -> str:
    hidden = len(changed) - MAX_CHANGED_NAMES_SHOWN
    return ", ".join(changed[:MAX_CHANGED_NAMES_SHOWN]) + (f" and {hidden} more" if hidden > 0 else "")


def describe_upgrade(name: str, cls: type, version: int, changed: Sequence[str]) -> str:
    installed = f"{name!r} was upgraded to the installed version (rayraft {__version__}) of"
    if is_built_in(cls.__module__):
        return f"{installed} {cls.__name__}"
    edits = _own_edits(changed)
    if not edits:
        return f"{installed} the built-in code that {cls.__name__} uses"
    return (
        f"{name!r} now runs the edited code of {cls.__name__} (version {version}; edited: {_format_edits(edits)}). "
        "Commands that were already applied are not affected"
    )


def _shut_down_again_error(error: UpgradeFailed) -> UpgradeFailed:
    end = "\n" if "\n" in str(error) else ". "  # the message may end with code to paste
    return UpgradeFailed(
        f"{error}{end}The group was shut down again: start(..., upgrade=False) resumes it with the old code"
    )
