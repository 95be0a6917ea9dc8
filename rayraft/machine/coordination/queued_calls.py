"""Keeps the answer to a workflow's request that had to wait, so that a crash before its history entry loses nothing.

`Run.replies` holds such a request as ``[digest, None, ticket]`` until it is answered. Its ticket names the run.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.coordination.barriers import BROKEN
from rayraft.machine.coordination.runs import Run
from rayraft.machine.wire.requests import QUEUED_CALL_RULES

_RUN_MARK: Final = "~run:"  # logs contain it


def ticket_suffix(run: str) -> str:
    return _RUN_MARK + run.encode(errors="surrogatepass").hex()


def is_queued_call(ticket: str) -> bool:
    return _RUN_MARK in ticket.rpartition("#")[2] and not APPLY_CONTEXT.predates(QUEUED_CALL_RULES)


def keep_answer(runs: Mapping[str, Run], ticket: str, answer: Any) -> None:
    """Store an answer with the run that asked, unless that run has since recorded the call or been deleted."""
    name = bytes.fromhex(ticket.rpartition(_RUN_MARK)[2]).decode(errors="surrogatepass")
    if name not in runs or answer == BROKEN:  # a broken barrier has let nobody pass, so the run may arrive again
        return
    replies = runs[name].replies
    for key, (digest, _, *waiting) in replies.items():
        if waiting == [ticket]:
            replies[key] = [digest, answer]
            return
