"""Gives a run's jobs back to the queues of other coordinators, which the run's own coordinator cannot reach.

The run keeps a copy of each such job that it finishes. Where a job of its own coordinator would be requeued, the copy
moves to `Workflows.outgoing`. A client deletes it there only once the other coordinator has requeued the job.
"""

import logging
import secrets
from typing import Any

from rayraft.client.handle import Handle, keyed
from rayraft.client.idempotency import IdempotencyKey
from rayraft.client.waiting import LazyCall, WaitGenerator
from rayraft.coordination.coordinator_check import check_coordinator
from rayraft.coordination.held import HoldingRequest
from rayraft.errors import RayraftError
from rayraft.machine.idempotency import WORKFLOW_KEYS
from rayraft.machine.pickling.arguments import pickle_value
from rayraft.machine.pickling.unpickling import loads_result
from rayraft.machine.sealed import Sealed

log = logging.getLogger("rayraft")


def copy_job(request: HoldingRequest, response: list[Any]) -> tuple[str, str, bytes]:
    """Return a unique ID for a copy of a job, the name of its coordinator, and what it takes to requeue the job."""
    value, attempt, job_id = response
    parts = request.coordinator, request.place, job_id, pickle_value(value), attempt
    return secrets.token_hex(16), request.coordinator.name, pickle_value(parts)


def forward_jobs(coordinator: Handle, destination: str = "") -> WaitGenerator[None]:
    """Requeue a coordinator's outgoing jobs, or only those for one ``destination``. Those that fail stay.

    An outage raises nothing, because the caller must not repeat the command that has given the jobs back.
    """
    failed: list[str] = []
    try:
        source = check_coordinator(coordinator)
        while outgoing := (yield LazyCall(source.outgoing_job, destination, failed)):
            copy_id, name, data = outgoing
            try:
                yield from _requeue(copy_id, data)
            except RayraftError as error:
                _report_delay(coordinator, error)
                failed.append(name)
            else:
                yield LazyCall(source.delete_outgoing_job, copy_id)
    except RayraftError as error:
        _report_delay(coordinator, error)


def _requeue(copy_id: str, data: bytes) -> WaitGenerator[None]:
    """Several clients may send the same copy, so its ID is the idempotency key."""
    home, place, job_id, value, attempt = loads_result(data)
    restore = keyed(check_coordinator(home), IdempotencyKey(WORKFLOW_KEYS, copy_id)).restore_job
    yield LazyCall(restore, place, job_id, Sealed(value), attempt)


def _report_delay(coordinator: Handle, error: Exception) -> None:
    log.warning(
        "%r keeps the jobs that its runs give back to other coordinators until the next cancel(), retry() or forget() "
        "of any run, because it cannot requeue them now: %s",
        coordinator.name,
        error,
    )
