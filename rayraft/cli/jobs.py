"""Commands for failed jobs and failed parts of batch jobs: `jobs failed`, `jobs retry` and `jobs cancel`."""

from collections.abc import Hashable
from typing import Annotated, Any

from rayraft.cli.common import (
    HELP_PANEL_COORDINATION,
    JsonFlag,
    argument,
    command,
    echo,
    print_json,
    print_table,
    subcommands,
)
from rayraft.cli.connection import Target, connected_coordinator
from rayraft.client.handle import Handle
from rayraft.client.waiting import wait
from rayraft.coordination.payloads import UnreadableValue, list_failures, seal_ids
from rayraft.coordination.tasks import Failure
from rayraft.errors import BadConfiguration
from rayraft.util.console import format_duration

JOB_SOURCE_KINDS = ("queue", "progress", "flow")
NO_LIMIT = 1 << 60  # effectively no limit: the listing must include every failure
FAILED_JOB_COLUMNS = ("queue or batch job", "id", "failures", "next retry", "last error", "worker")
jobs_app = subcommands(
    "jobs", HELP_PANEL_COORDINATION, "List, retry and drop failed jobs and failed parts of batch jobs."
)
JobSourceArgument = Annotated[str, argument("PLACE", "A queue or batch job, such as queue/jobs or progress/embed.")]


def _check_job_source(place: str) -> str:
    if place.partition("/")[0] not in JOB_SOURCE_KINDS or not place.partition("/")[2]:
        raise BadConfiguration(f"{place!r} must be queue/NAME or progress/NAME, as shown by `rayraft jobs failed`")
    return place


def format_job_id(id: Hashable) -> str:
    """Format a job ID the way a user would type it."""
    return id if isinstance(id, str) else repr(id)


@command(None, group=jobs_app)
def failed(
    target: Target,
    place: Annotated[str, argument("PLACE", "Only list this queue or batch job, such as queue/jobs.")] = "",
    as_json: JsonFlag = False,
) -> None:
    """List failed jobs and parts.

    Jobs that are backing off are retried automatically; the rest are dead-lettered. Use `rayraft jobs retry` to retry
    them now or `rayraft jobs cancel` to drop them. With --json, errors are shown in full.
    """
    with connected_coordinator(target) as handle:
        listing = wait(list_failures(handle, _check_job_source(place) if place else "", NO_LIMIT, values=as_json))
    failures = {path: [Failure(*each) for each in all_of] for path, all_of in listing.items() if place in ("", path)}
    if as_json:
        print_json({path: [_failure_as_json(each) for each in all_of] for path, all_of in failures.items()})
    elif not failures:
        echo(f"{place or handle.name} has no failed jobs")
    else:
        print_table(
            FAILED_JOB_COLUMNS, [_failure_row(path, each) for path, all_of in failures.items() for each in all_of]
        )


def _failure_as_json(failure: Failure) -> dict[str, object]:
    """The key of the backoff is fixed: to `jq`, a missing key is null, which here means dead-lettered."""
    fields = failure._asdict()
    fields["rests"] = fields.pop("backoff")
    if not isinstance(failure.id, int | float | tuple | None):
        fields["id"] = format_job_id(failure.id)  # as `retry` and `cancel` take it
    if isinstance(failure.value, UnreadableValue):
        fields["value"] = repr(failure.value)
    return fields


def _failure_row(place: str, failure: Failure) -> tuple[object, ...]:
    again = "never" if failure.backoff is None else f"in {format_duration(failure.backoff)}"
    error = failure.error.strip().rpartition("\n")[2]
    return place, format_job_id(failure.id), failure.failures, again, error, failure.worker


@command(None, group=jobs_app)
def retry(
    target: Target,
    place: JobSourceArgument,
    ids: Annotated[list[str] | None, argument("ID", "IDs to retry. Default: all.")] = None,
) -> None:
    """Retry failed jobs or parts.

    They become available immediately, with their failure counts reset. A completed part of a batch job is processed
    again.
    """
    with connected_coordinator(target) as handle:
        if ids:
            _call_for_each_job_id(handle, _check_job_source(place), ids, "retry")
        echo(f"{place}: {len(ids) if ids else handle.retry(_check_job_source(place))} requeued")


@command(None, group=jobs_app)
def cancel(target: Target, place: JobSourceArgument, ids: Annotated[list[str], argument("ID", "IDs to drop.")]) -> None:
    """Drop jobs or parts, whether or not they have failed.

    Dropped jobs are never processed. A worker holding one is notified that it has lost the job.
    """
    with connected_coordinator(target) as handle:
        _call_for_each_job_id(handle, _check_job_source(place), ids, "drop")
        echo(f"{place}: {len(ids)} dropped")


def list_failed_jobs(handle: Handle, place: str, limit: int) -> Any:
    """Return `Coordinator.failed` without the jobs' values, which would be unpickled, if the coordinator can."""
    return wait(list_failures(handle, place, limit, values=False))


def _call_for_each_job_id(handle: Handle, place: str, ids: list[str], method: str) -> None:
    """Call ``method`` for each ID, which may be a string, a number or any ID that `failed` lists.

    Raises BadConfiguration naming the IDs that did not match.
    """
    known = {format_job_id(each[0]): each[0] for each in list_failed_jobs(handle, place, NO_LIMIT).get(place, ())}
    unknown = []
    for typed in ids:
        readings = [typed, int(typed)] if typed.isdecimal() else [typed]
        candidates = [known[typed]] if typed in known else readings
        if not any(getattr(handle, method)(place, seal_ids(method, place, [id])) for id in candidates):
            unknown.append(typed)
    if unknown:
        raise BadConfiguration(f"{place} has no job to {method} with ID {', '.join(unknown)}")
