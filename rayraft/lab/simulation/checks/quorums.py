"""Quorum rules that decide which membership changes and disk losses a group can survive."""

from collections.abc import Collection, Mapping
from functools import lru_cache
from itertools import combinations
from typing import TYPE_CHECKING

import msgspec

from rayraft.raft.membership import ChangeRefused, apply_simple_change, enter_joint, leave_joint, needs_joint
from rayraft.raft.types import Configuration, NodeId
from rayraft.replica.administration import AdminRequest, ChangeMembers

if TYPE_CHECKING:
    from rayraft.lab.simulation.node import Node

MAX_VOTERS = 7

_request_decoder: msgspec.msgpack.Decoder[AdminRequest] = msgspec.msgpack.Decoder(AdminRequest)


def is_admin_request_survivable(nodes: Mapping[NodeId, Node], current: Configuration, data: bytes) -> bool:
    """Return whether the group would survive applying an admin request to the ``current`` configuration.

    Also return True for a change that the Raft core rejects by itself.
    """
    request = _request_decoder.decode(data)
    if not isinstance(request, ChangeMembers):
        return True
    try:
        if not needs_joint(current, request.changes):
            after = [apply_simple_change(current, request.changes)]
        else:
            joint = enter_joint(current, request.changes, auto_leave=True)
            after = [joint, leave_joint(joint)]
    except ChangeRefused:
        return True
    intact = {node.id for node in nodes.values() if not node.disk_damage}
    return all(
        is_quorum(one, intact) and len(one.witnesses) <= 1 and len(one.all_voters()) <= MAX_VOTERS + 2 for one in after
    )


def may_lose_disk(nodes: Mapping[NodeId, Node], victim: Node) -> bool:
    """Return whether the remaining disks form a quorum in every configuration that a node uses or may use later.

    Consensus cannot survive losing more disks than that.
    """
    others = {node.id for node in nodes.values() if not node.disk_damage and node is not victim}
    usable = [node for node in nodes.values() if node.usable]
    stored = [one for node in usable for one in node.store.configurations()]
    in_use = [node.raft.configuration for node in usable if node.raft is not None]
    return all(is_quorum(one, others) for one in (*stored, *in_use))


# --- brute-force quorum checks, independent of `rayraft.raft.quorum` --------------------------------------------------


def is_quorum(configuration: Configuration, nodes: Collection[NodeId]) -> bool:
    """Return whether ``nodes`` form a majority of the voters: both old and new ones during joint consensus (§6)."""
    return all(
        2 * sum(voter in nodes for voter in half) > len(half)
        for half in (configuration.voters, configuration.outgoing)
        if half
    )


@lru_cache(maxsize=1024)
def quorums_overlap(one: Configuration, other: Configuration) -> bool:
    """Return whether every quorum of ``one`` shares a node with every quorum of ``other``.

    Otherwise two leaders could commit different entries.
    """
    nodes = sorted(one.all_voters() | other.all_voters())
    return not any(
        is_quorum(one, group) and is_quorum(other, set(nodes) - set(group))
        for size in range(len(nodes) + 1)
        for group in combinations(nodes, size)
    )
