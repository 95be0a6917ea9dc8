"""Admin requests: change the membership or the leader, or get past a poison entry.

Each request gets its reply once it has completed or failed.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

import msgspec

from rayraft.machine.requests import Status, not_leader_reply, reply
from rayraft.raft.membership import ChangePending, MembershipChange
from rayraft.raft.raft import Raft
from rayraft.raft.ready import NotLeader, ProposalRefused, TransferInProgress
from rayraft.raft.repairs import Repair
from rayraft.raft.types import NodeId
from rayraft.replica.admission import ReplyCallback
from rayraft.replica.applying import EntryApplier
from rayraft.replica.health import StateHealth


class ChangeMembers(msgspec.Struct, frozen=True, tag=1):
    """Apply all ``changes`` atomically, through joint consensus if necessary (Raft §6)."""

    changes: list[MembershipChange]
    members: list[NodeId] = []  # the request is rejected unless all of these nodes are members


class PreferLeaders(msgspec.Struct, frozen=True, tag=2):
    nodes: list[NodeId]


class TransferLeadership(msgspec.Struct, frozen=True, tag=3):
    target: NodeId


class RepairEntry(msgspec.Struct, frozen=True, tag=4):
    """An admin request to skip a command or upgrade the class, so that nodes get past an entry that crashes them."""

    repair: Repair


class TryAgain(msgspec.Struct, frozen=True, tag=5):
    """Make the receiving node, leader or not, retry the entry at ``index`` after the cause has been fixed."""

    index: int


AdminRequest: TypeAlias = ChangeMembers | PreferLeaders | TransferLeadership | RepairEntry | TryAgain

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[AdminRequest] = msgspec.msgpack.Decoder(AdminRequest)


def encode_admin_request(request: AdminRequest) -> bytes:
    return _encoder.encode(request)


@dataclass(slots=True)
class PendingAdminRequest:
    request: AdminRequest
    entry_index: int  # index of the entry that the request appended, or 0
    reply_callback: ReplyCallback


class AdminRequestHandler:
    """The admin requests that a leader is processing.

    1. Each request gets exactly one reply: OK when it has completed, REFUSED if the core rejects it, BUSY if it should
       be retried shortly, or NOT_LEADER if leadership was lost. After NOT_LEADER, the operator must check whether it
       took effect.
    """

    def __init__(self, raft: Raft, applying: EntryApplier, health: StateHealth) -> None:
        self._raft, self._health = raft, health
        self._applier = applying
        self.pending_requests: list[PendingAdminRequest] = []

    def submit(self, data: bytes, answer: ReplyCallback) -> None:
        raft = self._raft
        try:
            request = _decoder.decode(data)
            index = self._start_request(request)
        except NotLeader as error:
            answer(not_leader_reply(error.leader, raft.term))
        except (ChangePending, TransferInProgress):
            answer(reply(Status.BUSY))
        except (ProposalRefused, msgspec.DecodeError) as error:
            answer(reply(Status.REFUSED, str(error).encode()))
        else:
            self.pending_requests.append(PendingAdminRequest(request, index, answer))

    def _start_request(self, request: AdminRequest) -> int:
        if isinstance(request, ChangeMembers):
            if missing := set(request.members) - set(self._raft.log.configurations.newest.members()):
                raise ProposalRefused(
                    f"nodes {sorted(missing)} are not members, so the group was changed concurrently. Check its "
                    "membership"
                )
            return self._raft.propose_membership_changes(request.changes)
        if isinstance(request, PreferLeaders):
            return self._raft.propose_preferred_leaders(request.nodes)
        if isinstance(request, RepairEntry):
            return self._propose_repair(request.repair)
        if isinstance(request, TryAgain):
            if not self._applier.allow_retry(request.index):
                raise ProposalRefused(f"this node is not stuck at entry {request.index}")
            return 0
        self._raft.transfer_leadership(request.target)
        return 0

    def _propose_repair(self, repair: Repair) -> int:
        """Propose a repair. Only one may be uncommitted, and its target must not be applied on this leader."""
        stuck, log, leads = self._health.stuck, self._raft.log, self._raft.is_leader
        if leads and (stuck is None or stuck.index > repair.index):
            raise ProposalRefused(f"the leader has applied entry {repair.index}, so there is nothing to repair")
        if log.repairs.last_repair_up_to(repair.index) > log.commit:
            raise ChangePending(f"a repair of entry {repair.index} is not committed yet. Try again shortly")
        if leads and repair in self._applier.repairs_for_entry(repair.index):
            # Do not append a duplicate. If a snapshot fell between the two, the second would invalidate its state.
            return log.commit
        return self._raft.propose_repair(repair)

    def reply_to_finished(self) -> None:
        """Reply to the requests that have finished. Call this after every turn while any are pending."""
        still_open = []
        for item in self.pending_requests:
            data = self._reply_if_finished(item)
            if data is None:
                still_open.append(item)
            else:
                item.reply_callback(data)
        self.pending_requests = still_open

    def _reply_if_finished(self, item: PendingAdminRequest) -> bytes | None:
        raft = self._raft
        if isinstance(item.request, TryAgain):
            return reply(Status.OK)
        if isinstance(item.request, TransferLeadership):
            if raft.leader == item.request.target:
                return reply(Status.OK)
            if raft.is_leader and not raft.transferring:
                return reply(Status.REFUSED, b"the target did not take over within an election timeout. Is it healthy?")
            return None if raft.is_leader or not raft.leader else not_leader_reply(raft.leader, raft.term)
        if not raft.is_leader:
            return not_leader_reply(raft.leader, raft.term)
        if isinstance(item.request, RepairEntry):
            return reply(Status.OK) if item.entry_index <= raft.log.commit else None
        configurations = raft.log.configurations
        joint = configurations.newest.is_joint and configurations.newest.auto_leave
        return reply(Status.OK) if configurations.newest_index <= raft.log.commit and not joint else None

    def reject_all(self, data: bytes) -> None:
        refused, self.pending_requests = self.pending_requests, []
        for item in refused:
            item.reply_callback(data)
