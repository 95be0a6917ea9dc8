"""Track why nodes are failing to serve calls, so that timeout errors can explain the cause."""

import copy
from collections import defaultdict
from typing import NamedTuple

from rayraft.errors import CommandTimeout, GatewayError, NoQuorum, RayraftError, WrongGroup
from rayraft.machine.calls import decode_node_error
from rayraft.machine.wire.requests import Status, decode_leader_hint
from rayraft.raft.types import NO_NODE, NodeId


class NodeFailureReason(NamedTuple):
    """Why a node is not serving calls. ``cause`` is None unless it is one of rayraft's own errors."""

    text: str
    cause: RayraftError | None = None
    self_reported: bool = True  # whether the node itself reported it


NO_LEADER_REASON = NodeFailureReason(
    "no known leader", NoQuorum("no majority of the nodes can reach each other, so there is no leader")
)


def copy_error(error: BaseException) -> BaseException:
    """Return a private copy of an error that is shared by several callers.

    A raised exception references the frames it passed through and their variables, which could keep a lock held.
    """
    try:
        duplicate = copy.copy(error)
    except Exception:  # its class cannot be copied
        duplicate = error
    duplicate.__cause__ = error.__cause__
    return duplicate.with_traceback(None)


def refusal_error(reply: bytes) -> RayraftError:
    """Return the error in a REFUSED reply."""
    text, error = decode_node_error(reply[1:])
    return error or RayraftError(text)


class NodeErrors:
    """The reasons why nodes have failed to serve calls since the last successful call.

    1. A reason reported by a node is kept until that node sends a different reply, because it is more informative than
       a later connection failure. For example, a node with a full disk reports that and then exits.
    """

    def __init__(self) -> None:
        self.shutdown_error: RayraftError | None = None  # set if the group was shut down
        self.reasons: dict[NodeId, NodeFailureReason] = {}

    def record_reply(self, node: NodeId, reply: bytes | BaseException) -> None:
        """Record what an unsuccessful reply reveals about its node."""
        if isinstance(reply, BaseException):
            self.record_unreachable(node, reply)
        elif reply[0] == Status.FAILED:
            self.reasons[node] = NodeFailureReason(*decode_node_error(reply[1:]))
        elif reply[0] == Status.NOT_LEADER and decode_leader_hint(reply[1:])[0] == NO_NODE:
            self.reasons[node] = NO_LEADER_REASON
        elif reply[0] == Status.NOT_LEADER:  # it knows the leader, so it is healthy
            self.reasons.pop(node, None)

    def record_unreachable(self, node: NodeId, error: BaseException | None = None) -> None:
        """Record that a call to ``node`` failed or timed out."""
        if isinstance(error, GatewayError):  # nothing is known about any node
            self.reasons = dict.fromkeys([*self.reasons, node], NodeFailureReason(str(error), error, False))
            return
        how = f"unreachable ({type(error).__name__})" if error is not None else "no reply"
        if node not in self.reasons or not self.reasons[node].self_reported:
            self.reasons[node] = NodeFailureReason(how, self_reported=False)

    def clear(self) -> None:
        """Clear all reasons: the group has served a call, so the failed nodes are not blocking progress."""
        self.reasons.clear()

    @property
    def is_gone(self) -> bool:
        """Whether the group was destroyed or replaced, so that it is no use to wait or to try again."""
        return isinstance(self.shutdown_error, WrongGroup)

    @property
    def cause(self) -> RayraftError | None:
        """The most helpful error. A node's own failure takes precedence over NoQuorum, which is about other nodes."""
        causes = [reason.cause for _, reason in sorted(self.reasons.items()) if reason.cause is not None]
        return self.shutdown_error or min(causes, key=lambda cause: isinstance(cause, NoQuorum), default=None)

    def __str__(self) -> str:
        """Return the reasons as one sentence, or an empty string if there are none."""
        if self.shutdown_error is not None:
            return str(self.shutdown_error)
        if self.reasons and all(isinstance(reason.cause, GatewayError) for reason in self.reasons.values()):
            return str(self.cause)
        nodes_by_text = defaultdict[str, list[str]](list)
        for node, reason in sorted(self.reasons.items()):
            nodes_by_text[reason.text].append(str(node))
        return "; ".join(
            f"node{'s' * (len(nodes) > 1)} {' and '.join(nodes)}: {text}" for text, nodes in nodes_by_text.items()
        )

    def timeout_error(self, message: str, advice: str, *, outcome_known: bool) -> CommandTimeout:
        """Return the error for a caller, with the reasons between ``message`` and ``advice``."""
        why = str(self)
        text = why if self.is_gone else f"{message}{why and ': '}{why}. {advice}"
        error = CommandTimeout(text, outcome_known=outcome_known)
        error.__cause__ = self.cause
        return error
