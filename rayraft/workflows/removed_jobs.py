"""Warns of the values that an unfinished run has removed with `Queue.get`. They exist only in its history."""

from __future__ import annotations

import logging
from collections.abc import Mapping

from rayraft.client.handle import Handle
from rayraft.client.waiting import LazyCall, WaitGenerator
from rayraft.errors import RayraftError

log = logging.getLogger("rayraft")


def warn_of_removed_jobs(name: str, counts: Mapping[str, int], *, is_deleted: bool = False) -> None:
    """``counts`` has the number of jobs for each call."""
    if counts:
        log.warning(
            "%s the run %r does not return the %d job(s) that it removed with %s: %s. Use take() for a job that must "
            "outlive its run",
            "deleting" if is_deleted else "canceling",
            name,
            sum(counts.values()),
            ", ".join(sorted(counts)),
            "put them again if they are still needed" if is_deleted else "retry() resumes the run with their values",
        )


def report_removed_jobs(coordinator: Handle, name: str) -> WaitGenerator[None]:
    """Warn the process that has cancelled a run and its descendants, because it may not see their workers' logs."""
    try:
        for run, counts in (yield LazyCall(coordinator.removed_jobs, name)).items():
            warn_of_removed_jobs(run, counts)
    except RayraftError as error:  # the cancellation has succeeded
        log.warning("the run %r is cancelled, but the jobs that it removed with get() are unknown: %s", name, error)
