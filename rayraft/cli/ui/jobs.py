"""Lists, shows, retries and drops failed jobs for the web UI, without unpickling their IDs or payloads."""

from typing import Any, Final

from rayraft.cli.jobs import NO_LIMIT, format_job_id
from rayraft.cli.pickle_preview import outline, preview
from rayraft.cli.run_report import run_status
from rayraft.cli.ui.server import JobAction, JobQuery
from rayraft.cli.ui.shards import MAX_ITEMS_PER_LIST
from rayraft.client.handle import Handle
from rayraft.coordination.tasks import Failure
from rayraft.errors import BadConfiguration
from rayraft.machine.calls import Pickled
from rayraft.machine.coordination.runs import FAILED, RESTING, RUNS
from rayraft.machine.hashing.digest import digest_of
from rayraft.workflows.flow import Flow

MAX_FAILED_JOBS: Final = 50  # per queue
MAX_ID_LENGTH, MAX_PAYLOAD_LENGTH = 200, 100_000  # characters
GONE: Final = "this job has since been retried or dropped, or has failed again. Nothing was changed"


def failed_job_fields(handle: Handle) -> dict[str, Any]:
    """Return the rows of the failed jobs, and the places that have more of them."""
    listing = handle.sealed_failures("", MAX_FAILED_JOBS + 1, False)
    listing.pop(RUNS, None)  # runs have their own list, with buttons that say what they do to a run
    rows: list[dict[str, Any]] = []
    omitted = []
    for place, jobs in listing.items():
        room = min(MAX_FAILED_JOBS, MAX_ITEMS_PER_LIST - len(rows))
        rows += [_row(place, key, Failure(*fields)) for key, *fields in jobs[:room]]
        if len(jobs) > room:
            omitted.append(place)
    return {"failed": rows, "failed_omitted": omitted}


def _row(place: str, key: Any, failure: Failure) -> dict[str, Any]:
    shown = _describe(failure.id, MAX_ID_LENGTH) if type(failure.id) is Pickled else format_job_id(failure.id)
    return failure._asdict() | {"place": place, "job": _job(key), "id": _identity(key, failure), "shown": shown}


def _job(key: Any) -> str:
    return digest_of(key).hex()


def _identity(key: Any, failure: Failure) -> str:
    """Identify one failure of one job. The key alone could belong to a later job that has reused the ID."""
    return f"{_job(key)}-{failure.at!r}"


def _describe(value: Any, limit: int) -> str:
    return preview(outline(value.data, max_opcodes=limit) if type(value) is Pickled else value, limit)


def _find(handle: Handle, place: str, id: str | None, limit: int, *, values: bool) -> tuple[Any, Failure]:
    """``id`` is a row's "id" to find that failure, or its "job" to find the job's latest one."""
    for key, *fields in handle.sealed_failures(place, limit, values).get(place, ()):
        if id in (_identity(key, failure := Failure(*fields)), _job(key)):
            return key, failure
    raise BadConfiguration(GONE)


def read_payload(handle: Handle, query: JobQuery) -> dict[str, Any]:
    _, failure = _find(handle, query.place, query.id, MAX_FAILED_JOBS, values=True)
    return {"payload": _describe(failure.value, MAX_PAYLOAD_LENGTH)}


def retry_or_drop(handle: Handle, action: JobAction) -> str:
    """Retry or drop the failure that the page has shown, or retry all in a place, and describe the result."""
    place = action.place
    if action.id is None and action.order == "retry":
        return f"{place}: {handle.retry(place)} retried"
    key, failure = _find(handle, place, action.id, NO_LIMIT, values=False)
    if not getattr(handle, action.order)(place, [key]):
        raise BadConfiguration(GONE)
    return f"{place} {_row(place, key, failure)['shown']} {'requeued' if action.order == 'retry' else 'dropped'}"


def retry_run(handle: Handle, name: str) -> str:
    """Retry a run only while it has a failure, because `Flow.retry` would also undo someone's cancellation."""
    status = run_status(handle, name)
    if status is None or status["state"] not in (FAILED, RESTING) or not Flow(handle, name).retry():
        raise BadConfiguration(f"the run {name!r} is no longer failed. Nothing was changed")
    return f"{name!r} resumed" if status["kept"] else f"{name!r} will resume when a client requests its result"
