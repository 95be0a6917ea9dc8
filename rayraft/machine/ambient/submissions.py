"""Refuse work that a command would send out of its node, once from every replica and again at every replay.

Sessions store these messages in the replicated state, so they must be identical in every version.
"""

import sys

from rayraft.errors import BadCall
from rayraft.machine.ambient.callers import is_in_current_command, is_users_submission

_ADVICE = (
    "because every replica runs it, and runs it again when it replays its log. Nothing was sent. Return what is to be "
    "done and do it in the caller, or store it in the object for a worker to take with another command"
)


def refuse_ray_work() -> None:
    """Raise BadCall in a command. Call this before a task is submitted, or an actor is created or called."""
    _refuse(f"a command cannot submit Ray work with .remote(), {_ADVICE}")


def refuse_call_to_group() -> None:
    """Raise BadCall in a command. Call this before a client accepts a call."""
    _refuse(f"a command cannot call a replicated object through a handle, {_ADVICE}")


def _refuse(message: str) -> None:
    if is_in_current_command() and is_users_submission(sys._getframe(2)):
        raise BadCall(message)
