"""Deliver admin requests to a group's leader, across changes of the leader and of the membership."""

import contextlib
from collections.abc import Callable

import msgspec

from rayraft.errors import MembershipRefused, NoQuorum
from rayraft.machine.wire.requests import Status
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.admin.actors import result_of
from rayraft.ray.admin.deadlines import deadline_expired, poll, seconds_left
from rayraft.ray.admin.group import GroupActors
from rayraft.replica.administration import (
    STALE_BASIS_MESSAGE,
    AdminRequest,
    Basis,
    ChangeMembers,
    TransferLeadership,
    encode_admin_request,
)

LEADER_RECHECK_SECONDS = 2.0  # wait for a response this long before checking for a new leader


def change_members(cluster: GroupActors, decide: Callable[[Configuration], ChangeMembers]) -> None:
    """Commit the change that ``decide`` returns for the current membership, as a compare-and-swap.

    If the membership changes first, ``decide`` is called again. After a lost reply, it sees the result of its own
    request. It refuses by raising.
    """
    for _ in poll():
        now = cluster.configuration()
        request = msgspec.structs.replace(decide(now), basis=Basis.of(now))
        try:
            return send_admin_request(cluster, request)
        except MembershipRefused as error:
            if str(error) != STALE_BASIS_MESSAGE:
                raise
    raise MembershipRefused(
        f"the membership of {cluster.name!r} kept changing until the timeout: check it with `rayraft status`, and "
        "try again"
    )


def send_admin_request(cluster: GroupActors, request: AdminRequest) -> None:
    """Send an admin request to the leader, retrying on the new leader if leadership changes.

    Admin requests are idempotent: each states the desired result and is rejected if that result has become impossible.
    """
    data = encode_admin_request(request)
    for _ in poll():
        leader = cluster.leader(seconds_left())
        reply = _call_leader(cluster, leader, data)
        if isinstance(reply, bytes) and reply[0] == Status.OK:
            return
        if isinstance(reply, bytes) and reply[0] == Status.REFUSED:
            raise MembershipRefused(reply[1:].decode())
        if isinstance(request, TransferLeadership) and not deadline_expired():
            return  # the caller checks which node is the leader now
    raise MembershipRefused(
        f"the change did not complete in time; the leader, node {leader}, replied: {_describe_reply(reply)}. It may "
        "still take effect: check handle.cluster.configuration(), or try again"
    )


def _call_leader(cluster: GroupActors, leader: NodeId, data: bytes) -> bytes | Exception:
    """Return the leader's reply to an admin request. If the leader hangs, wait only until another node is elected."""
    answer = cluster.actor(leader).order.remote(data)
    while True:
        reply: bytes | Exception = result_of(answer, LEADER_RECHECK_SECONDS)
        if not isinstance(reply, TimeoutError) or deadline_expired():
            return reply
        with contextlib.suppress(NoQuorum):
            if cluster.leader(0.1) != leader:
                return reply


def _describe_reply(reply: bytes | Exception) -> str:
    if isinstance(reply, Exception):
        return str(reply)
    status = Status(reply[0])
    return reply[1:].decode() if status is Status.FAILED else status.name.lower().replace("_", " ")
