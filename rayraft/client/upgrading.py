"""The procedure that tries a new class on one group, and then applies it. Ray and the sandbox each provide a target."""

import logging
from dataclasses import replace
from typing import Any, NamedTuple, Protocol

from rayraft.errors import ClassNotLoadable, NoQuorum, UpgradeFailed
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.calls import encode_call
from rayraft.machine.code.classes import unpack_class, with_new_attribute_values
from rayraft.machine.code.former_names import is_class_available, moved_class_hint
from rayraft.machine.code.migration import MIGRATE_HOOK, UnpicklableAttributes
from rayraft.machine.code.modules import is_trusted, unpack_sources
from rayraft.machine.code.remedies import generate_migration_hook, with_arguments
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.sharding.rollout import rollout_of, with_rollout
from rayraft.machine.upgrade_report import UpgradeReport, source_diff
from rayraft.raft.types import NodeId

log = logging.getLogger("rayraft")


class UpgradeTarget(Protocol):
    """A group that is about to be upgraded. One ``node`` answers the questions about its class and its state."""

    name: str
    node: NodeId

    def pack(self, cls: type) -> bytes:
        """Pack the class with successors for the stored classes."""

    def ask(self, operation: str, *arguments: Any) -> Any:
        """Return the result or the exception of an operation of `rayraft.ray.process.service.NodeService`."""

    def describe(self, packed: bytes, cls: type) -> UpgradeReport | Exception:
        """See `rayraft.machine.upgrade_report.describe_upgrade`."""

    def try_class(self, packed: bytes) -> int:
        """Make every replica migrate a copy of its state. Return the current class version."""

    def commit(self, replaces: int, packed: bytes) -> int:
        """Apply a class that was tried at version ``replaces``. Return the new version."""


class Trial(NamedTuple):
    """An upgrade that every replica has accepted."""

    packed: bytes  # with values for the new attributes
    replaces: int
    report: UpgradeReport


def upgrade(target: UpgradeTarget, cls: type, *, dry_run: bool) -> int | UpgradeReport:
    """Upgrade a group that is not sharded, and return the new class version. A ``dry_run`` returns its report."""
    marked_methods(cls)
    trial = try_upgrade(target, target.pack(cls), cls, with_diff=dry_run)
    if dry_run:
        return trial.report
    version = target.commit(trial.replaces, trial.packed)
    log_report(target.name, cls, trial.report)
    return version


def try_upgrade(target: UpgradeTarget, packed: bytes, cls: type | None, *, with_diff: bool = False) -> Trial:
    """Complete a packed class for this group, and try it there. Raises UpgradeFailed.

    ``cls`` is the packed class, which is None for an upgrade that another shard has already committed.
    """
    rollout = rollout_of(packed)
    packed, new_attributes = add_new_attributes(target, packed, cls)
    if rollout is not None:
        packed = with_rollout(packed, rollout)
    report = UpgradeReport()
    if cls is not None:
        _check_missing_classes(target, cls, packed)
        report = _checked(target, packed, target.describe(packed, cls))
    replaces, diff = target.try_class(packed), ""
    if with_diff:
        stored = _checked(target, packed, target.ask("stored_sources"))
        diff = source_diff(unpack_sources(stored), unpack_sources(unpack_class(packed).sources))
    return Trial(packed, replaces, replace(report, new_attributes=new_attributes, diff=diff))


def log_report(name: str, cls: type, report: UpgradeReport) -> None:
    if report != UpgradeReport() and not is_trusted(cls):
        log.warning("%r was upgraded to the new %s:\n%s", name, cls.__name__, report)


def upgrade_call(replaces: int, packed: bytes) -> Any:
    """Return the encoded command that applies a class."""
    return encode_call(UPGRADE_COMMAND, (replaces, packed, True), {})


def add_new_attributes(target: UpgradeTarget, packed: bytes, cls: type | None) -> tuple[bytes, dict[str, str]]:
    """Replace the attribute values in ``packed`` with those that the group needs. Also return the `repr` of each.

    The values are chosen once, here, so that all nodes get the same ones.
    """
    packed = with_new_attribute_values(packed, b"")
    name = unpack_class(packed).name.rpartition(".")[2] if cls is None else cls.__name__
    attributes = _checked(target, packed, target.ask("new_attributes", packed))
    if isinstance(attributes, UnpicklableAttributes):
        raise UpgradeFailed(
            f"{target.name!r} was not upgraded to the new {name}, and nothing was changed: its __init__ sets "
            f"{', '.join(attributes.names)}, which snapshots cannot save. Save the contents as plain data in "
            "__getstate__, and rebuild from them in __setstate__. Whatever is not saved is lost in a restart"
        )
    if attributes.others:
        names = ", ".join(attributes.others)
        hook = MIGRATE_HOOK if cls is None else generate_migration_hook(cls, attributes.others)
        raise UpgradeFailed(
            f"{target.name!r} was not upgraded to the new {name}, and nothing was changed: the stored "
            f"object has no {names}, which the new __init__ sets. Add this to the class, in place of any earlier "
            f"migration:\n\n{with_arguments(hook, attributes.arguments)}\n"
        )
    return with_new_attribute_values(packed, attributes.values), attributes.plain


def _checked[Answer](target: UpgradeTarget, packed: bytes, answer: Answer | Exception) -> Answer:
    """Raise UpgradeFailed if the node has refused or has not answered, because the upgrade would skip its check."""
    if isinstance(answer, Exception):
        is_refusal = isinstance(answer, (UpgradeFailed, ClassNotLoadable))
        raise upgrade_error(target.node, packed, answer) from (None if is_refusal else NoQuorum(str(answer)))
    return answer


def _check_missing_classes(target: UpgradeTarget, cls: type, packed: bytes) -> None:
    """Raise UpgradeFailed if the state contains instances of a class that this driver does not define."""
    names = target.ask("left_behind", packed)
    missing = [] if isinstance(names, Exception) else [name for name in names if not is_class_available(name)]
    if missing:
        raise UpgradeFailed(
            f"{target.name!r} was not upgraded to the new {cls.__name__}, and nothing was changed: it contains "
            f"instances of {', '.join(missing)}, which this driver does not define. {moved_class_hint(missing[0])}, "
            "and call start again"
        )


def upgrade_error(node: NodeId, packed: bytes, error: Exception) -> UpgradeFailed:
    reason = getattr(error, "cause", None) or error  # without Ray's traceback
    reason = str(reason).replace(", so nothing was changed", "", 1)  # a logged upgrade has the same messages
    return UpgradeFailed(f"node {node} cannot upgrade to {unpack_class(packed).name}, so nothing was changed: {reason}")
