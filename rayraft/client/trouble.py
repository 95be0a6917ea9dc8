"""Remembers why nodes do not serve, for the errors of callers who get no answer."""

from __future__ import annotations

import copy
from collections import defaultdict
from typing import NamedTuple

from rayraft.errors import CommandTimeout, NoQuorum, RayraftError
from rayraft.machine.calls import decode_refusal
from rayraft.machine.requests import Status, decode_hint
from rayraft.raft.types import NO_NODE, NodeId

LONGEST_REASON = 500  # characters


class Reason(NamedTuple):
    """Why a node does not serve. ``cause`` is None if that is not one of rayraft's own errors."""

    text: str
    cause: RayraftError | None = None
    is_told: bool = True  # by the node itself


LEADERLESS = Reason(
    "no leader is known there", NoQuorum("no majority of the nodes can reach each other, so none leads")
)


def own(error: BaseException) -> BaseException:
    """Return a copy of an error that several callers get, for one of them.

    An exception keeps the functions that it has passed, with all their variables: a lock would stay taken.
    """
    try:
        made = copy.copy(error)
    except Exception:  # its class cannot be copied
        made = error
    made.__cause__ = error.__cause__
    return made.with_traceback(None)


class Trouble:
    """Why nodes did not serve since a call was last served.

    1. A reason that a node has given itself stays until the node answers something else. It says more than that the
       node cannot be reached later: a node whose disk is full reports that and then ends its process.
    """

    def __init__(self) -> None:
        self.gone: RayraftError | None = None  # the error that says that the group was shut down
        self.known: dict[NodeId, Reason] = {}

    def note(self, node: NodeId, answer: bytes | BaseException) -> None:
        """Note what an answer that serves no call says about its node."""
        if isinstance(answer, BaseException):
            self.lost(node, answer)
        elif answer[0] == Status.FAILED:
            self.known[node] = Reason(*decode_refusal(answer[1:]))
        elif answer[0] == Status.NOT_LEADER and decode_hint(answer[1:])[0] == NO_NODE:
            self.known[node] = LEADERLESS
        elif answer[0] == Status.NOT_LEADER:  # it knows the leader, so it is well
            self.known.pop(node, None)

    def lost(self, node: NodeId, error: BaseException | None = None) -> None:
        """Note that a call to ``node`` broke, or had no answer for long."""
        how = f"unreachable ({type(error).__name__})" if error is not None else "no answer"
        if node not in self.known or not self.known[node].is_told:
            self.known[node] = Reason(how, is_told=False)

    def served(self) -> None:
        """Forget all reasons, as the group has served a call: no node that is away holds up others."""
        self.known.clear()

    @property
    def cause(self) -> RayraftError | None:
        """The most helpful error: what a node reports of itself comes before NoQuorum, which is about other nodes."""
        causes = [reason.cause for _, reason in sorted(self.known.items()) if reason.cause is not None]
        return self.gone or min(causes, key=lambda cause: isinstance(cause, NoQuorum), default=None)

    def __str__(self) -> str:
        """Return the reasons in one sentence, which is empty if there are none."""
        if self.gone is not None:
            return str(self.gone)
        nodes_by_text = defaultdict[str, list[str]](list)
        for node, reason in sorted(self.known.items()):
            nodes_by_text[reason.text[:LONGEST_REASON]].append(str(node))
        return "; ".join(
            f"node{'s' * (len(nodes) > 1)} {' and '.join(nodes)}: {text}" for text, nodes in nodes_by_text.items()
        )

    def timeout(self, message: str, advice: str, *, outcome_known: bool) -> CommandTimeout:
        """Return the error for a caller, with the reasons between ``message`` and ``advice``."""
        why = str(self)
        error = CommandTimeout(f"{message}{why and ': '}{why}. {advice}", outcome_known=outcome_known)
        error.__cause__ = self.cause
        return error
