"""Admin requests: change the membership or the leader, or get past a poison entry.

Each request gets its reply once it has completed or failed.
"""

from dataclasses import dataclass

import msgspec

from rayraft.machine.wire.requests import Status, not_leader_reply, reply
from rayraft.raft.membership import ChangePending, MembershipChange, decode_configuration
from rayraft.raft.ready import NotLeader, ProposalRefused, TransferInProgress
from rayraft.raft.repairs import Hold, Repair
from rayraft.raft.types import Configuration, NodeId
from rayraft.replica.admission import ReplyCallback
from rayraft.replica.applying import EntryApplier
from rayraft.replica.shared import Shared

STALE_BASIS_MESSAGE = "the membership has changed since this request was made"  # clients recognise this text


class Basis(msgspec.Struct, frozen=True):
    """The membership for which a client has decided on a change."""

    voters: tuple[NodeId, ...]
    members: tuple[NodeId, ...]

    @classmethod
    def of(cls, configuration: Configuration) -> Basis:
        return cls(configuration.voters, tuple(configuration.members()))


class ChangeMembers(msgspec.Struct, frozen=True, tag=1):
    """Apply all ``changes`` atomically, through joint consensus if necessary (Raft §6)."""

    changes: list[MembershipChange]
    members: list[NodeId] = []  # the request is rejected unless all of these nodes are members
    basis: Basis | None = None  # it is rejected unless this is the membership

    def check_conditions(self, configuration: Configuration) -> None:
        """Raise ProposalRefused unless this request may change ``configuration``, the newest in the leader's log."""
        if self.basis not in (None, Basis.of(configuration)):
            raise ProposalRefused(STALE_BASIS_MESSAGE)
        if missing := set(self.members) - set(configuration.members()):
            raise ProposalRefused(
                f"nodes {sorted(missing)} are not members, so the group was changed concurrently. Check its membership"
            )


class PreferLeaders(msgspec.Struct, frozen=True, tag=2):
    nodes: list[NodeId]


class TransferLeadership(msgspec.Struct, frozen=True, tag=3):
    target: NodeId


class TryAgain(msgspec.Struct, frozen=True, tag=5):
    """Make the receiving node, leader or not, retry the entry at ``index`` after the cause has been fixed."""

    index: int


class PlaceHold(msgspec.Struct, frozen=True, tag=6):
    """Stop every node before the entry at ``index``. This is the first phase of a repair."""

    index: int


class CommitRepair(msgspec.Struct, frozen=True, tag=7):
    """Skip a command or upgrade the class, given the nodes' answers to the hold at ``hold_index``."""

    hold_index: int
    repair: Repair


class ReleaseHold(msgspec.Struct, frozen=True, tag=8):
    """End the hold at ``hold_index`` without a repair."""

    hold_index: int


HoldRequest = PlaceHold | CommitRepair | ReleaseHold
AdminRequest = ChangeMembers | PreferLeaders | TransferLeadership | TryAgain | HoldRequest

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
    2. A repair is appended only directly after the committed hold that its operator's answers refer to. A request that
       arrives after a release, another repair, or a change of leader or membership is therefore refused.
    """

    def __init__(self, shared: Shared, applying: EntryApplier) -> None:
        self._raft = shared.raft
        self._health = shared.health
        self._applier = applying
        self.pending_requests: list[PendingAdminRequest] = []

    def submit(self, data: bytes, answer: ReplyCallback) -> None:
        raft = self._raft
        try:
            request = _decoder.decode(data)
            index = self._start_request(request)
        except NotLeader as error:
            answer(not_leader_reply(error.leader, raft.term))
        except ChangePending, TransferInProgress:
            answer(reply(Status.BUSY))
        except (ProposalRefused, msgspec.DecodeError) as error:
            answer(reply(Status.REFUSED, str(error).encode()))
        else:
            self.pending_requests.append(PendingAdminRequest(request, index, answer))

    def _start_request(self, request: AdminRequest) -> int:
        if isinstance(request, ChangeMembers):
            request.check_conditions(self._raft.log.configurations.newest)
            return self._raft.propose_membership_changes(request.changes)
        if isinstance(request, PreferLeaders):
            return self._raft.propose_preferred_leaders(request.nodes)
        if isinstance(request, HoldRequest):
            if not self._raft.is_leader:
                raise NotLeader(self._raft.leader)
            return self._place_hold(request.index) if isinstance(request, PlaceHold) else self._end_hold(request)
        if isinstance(request, TryAgain):
            if not self._applier.allow_retry(request.index):
                raise ProposalRefused(f"this node is not stuck at entry {request.index}")
            return 0
        self._raft.transfer_leadership(request.target)
        return 0

    def _place_hold(self, index: int) -> int:
        """Hold the entry at ``index``, unless it is held already. Return the index of the hold."""
        stuck, log = self._health.stuck, self._raft.log
        if stuck is None or not stuck.index <= index <= log.commit:
            raise ProposalRefused(f"the leader is not stuck at or before entry {index}, so there is nothing to repair")
        if (hold := log.repairs.holds.get(log.last)) is not None and hold.index == index:
            return log.last
        if min(log.commit, log.durable_index) < log.last:
            raise ChangePending("the last entry is not committed yet. Try again shortly")
        return self._raft.propose_hold(Hold(index, self._replicas_since(index)))

    def _replicas_since(self, index: int) -> tuple[NodeId, ...]:
        """Return the nodes that may have applied the entry at ``index``, including those that were removed since."""
        store = self._raft.store
        configurations = [store.snapshot().configuration]
        for at in store.configuration_indexes():
            configuration = decode_configuration(store.entries(at, at + 1, 0)[0].data)
            configurations = [configuration] if at < index else [*configurations, configuration]
        return tuple(sorted({node for each in configurations for node in each.members() if node not in each.witnesses}))

    def _end_hold(self, request: CommitRepair | ReleaseHold) -> int:
        """Append the entry that follows a hold, and return its index."""
        log = self._raft.log
        hold = log.repairs.holds.get(request.hold_index)
        if hold is None or not request.hold_index == log.commit == log.last:
            raise ProposalRefused(f"entry {request.hold_index} is not a hold that awaits a decision")
        if isinstance(request, ReleaseHold):
            return self._raft.propose_noop()
        if request.repair.index != hold.index:
            raise ProposalRefused(f"entry {hold.index} is held, not entry {request.repair.index}")
        if request.repair in self._applier.repairs_for_entry(hold.index):
            # Do not append a duplicate. If a snapshot fell between the two, the second would invalidate its state.
            return self._raft.propose_noop()
        return self._raft.propose_repair(request.repair)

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
        if isinstance(item.request, HoldRequest):
            return reply(Status.OK) if item.entry_index <= raft.log.commit else None
        configurations = raft.log.configurations
        joint = configurations.newest.is_joint and configurations.newest.auto_leave
        return reply(Status.OK) if configurations.newest_index <= raft.log.commit and not joint else None

    def reject_all(self, data: bytes) -> None:
        refused, self.pending_requests = self.pending_requests, []
        for item in refused:
            item.reply_callback(data)
