"""Refuses constructor arguments that an existing object would ignore."""

from collections.abc import Mapping, Sequence
from typing import Any

from rayraft.errors import BadConfiguration, ClassNotLoadable, NoQuorum
from rayraft.machine.code.initial_arguments import PlainArguments, changed_parameters, plain_arguments
from rayraft.machine.code.modules import restoring_overlay
from rayraft.ray.admin.actors import error_message, result_of
from rayraft.ray.admin.deadlines import poll, seconds_left
from rayraft.ray.admin.group import GroupActors
from rayraft.ray.constructor_arguments import changed_arguments_error
from rayraft.ray.discovery.names import object_name_of
from rayraft.ray.dispatch import call_node
from rayraft.ray.startup.initial_class import open_initial_class


def check_stored_arguments(group: GroupActors, cls: type, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Raise BadConfiguration if the group was created from other arguments, and NoQuorum if no node can tell."""
    for _ in poll():
        answer = _ask_for_changes(group, cls, args, kwargs)
        if isinstance(answer, Exception):  # the leader may have just failed
            continue
        if answer:
            raise changed_arguments_error(object_name_of(group.name), answer)
        return
    assert isinstance(answer, Exception)
    raise NoQuorum(
        f"{group.name!r} did not report the arguments that it was created with ({error_message(answer)}). Start it "
        "again with a larger start_timeout, or pass allow_changed_args=True"
    )


def _ask_for_changes(
    group: GroupActors, cls: type, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> list[str] | Exception:
    report, _ = group.leader_report(seconds_left())
    leader = group.actor(report.node_id)
    fields = result_of(call_node(leader, "initial_arguments"))
    if isinstance(fields, Exception):
        return fields
    if fields is None:
        return []
    return changed_parameters(PlainArguments(*fields), cls, args, kwargs)


def check_restored_arguments(founding: bytes, cls: type, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Raise BadConfiguration if the initial class ``founding`` of a backup or an archive has other arguments."""
    if not (args or kwargs):
        return
    try:
        with restoring_overlay():
            initial_class, initial_args, initial_kwargs, _ = open_initial_class(founding)
    except ClassNotLoadable:  # only the nodes need its packages
        return
    stored = plain_arguments(initial_class, initial_args, initial_kwargs)
    if changed := changed_parameters(stored, cls, args, kwargs):
        raise BadConfiguration(
            f"the object to restore was created with other arguments (changed: {', '.join(changed)}), and __init__ "
            "does not run again. Restore it without args and kwargs, and set the new values with a command"
        )
