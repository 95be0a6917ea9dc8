"""What a client does after it has deleted history. The coordinator gives back the inputs."""

import logging
from collections.abc import Mapping, Sequence
from typing import Any

from rayraft.machine.coordination.holdings import FINISHED, HOLDING, REMOVAL
from rayraft.machine.coordination.runs import CANCELLED, DONE, FAILED
from rayraft.workflows.engine.history import HistoryEntry
from rayraft.workflows.outcomes import remove_files, spilled_files

log = logging.getLogger("rayraft")


def warn_of_lost_jobs(name: str, status: Mapping[str, Any], history: Sequence[HistoryEntry], start: int = 0) -> None:
    """Warn if the entries from ``start`` on may have the only copy of a job from `Queue.get`.

    The coordinator has no copy of a job that was removed before its class began to keep copies.
    """
    ends = {entry.key for entry in history if entry.data == FINISHED}
    finished = {entry.key for entry in history if HOLDING + entry.key in ends}
    calls = {entry.call for entry in history[start:] if entry.key in finished and entry.call.startswith(REMOVAL)}
    if calls and len(finished) > status.get("returnable_jobs", 0):
        log.warning(
            "the run %r has removed jobs with %s. Those from before its coordinator's upgrade from 1.3 "
            "are not returned: put them again if they are still needed",
            name,
            ", ".join(sorted(calls)),
        )


def finish_deletion(
    name: str, status: Mapping[str, Any], history: Sequence[HistoryEntry], *, keeps_messages: bool
) -> None:
    """Remove the spilled results of a deleted run, and warn of what it has left undone."""
    remove_files(spilled_files(entry.data for entry in history))
    if status.get("cleaning_up") or (status.get("steps") and status["state"] not in (DONE, FAILED, CANCELLED)):
        log.warning(
            "the run %r was deleted without its cleanup: to run that, cancel() and wait for result() first", name
        )
    if keeps_messages and (unread := status.get("unread_messages")):
        text = "the run %r was deleted with %d unread message(s): the next run of that name receives them"
        log.warning(text, name, unread)
    warn_of_lost_jobs(name, status, history)
