"""The locks and jobs that belong to workflow runs instead of processes.

A run's ticket consists of its name and the history key of the request, so every execution uses the same ticket. When
a holding ends, the same command adds an end record to the history.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Collection, Hashable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from rayraft.machine.api.context import emit, now
from rayraft.machine.coordination.places import process_of
from rayraft.machine.coordination.queues import QueueState

if TYPE_CHECKING:
    from rayraft.machine.coordination.coordinator import Coordinator
    from rayraft.machine.coordination.runs import Run, Step
    from rayraft.machine.coordination.workflows import Workflows

RUN_OWNER: Final = "run "  # with a run's name, replaces the process in a ticket
# Followed by the key of a request, the key of its end record. With ``#TOKEN`` appended, that of a reacquisition.
HOLDING: Final = "~holding:"
# The key of the entry from which a history derives its idempotency keys, and the prefix of its commands' notes.
# They have the form of end records, so that every version drops them when a retry or a rewind drops an entry.
NONCE: Final = f"{HOLDING}keys"
_LOSS: Final = "#lost"  # appended instead, marks a holding that has expired or was revoked
NEEDED_BY_CLEANUP: Final = "#cleanup"  # appended instead, marks a lock that a cancelled run must reacquire
_ACQUISITION: Final = "acquire("  # begins the call of a request for a lock
REMOVAL: Final = "get("  # begins the call of a request by `Queue.get`
# The data of an end record. ``WITHDRAWN`` means that the workflow has not used the grant, if there was one.
UNLOCKED, REQUEUED, FINISHED, WITHDRAWN, LOST = b"unlocked", b"requeued", b"finished", b"withdrawn", b"lost"
INTERRUPTED: Final = "interrupted"  # the response to a request that was withdrawn, or that a cancellation overtook


def run_ticket(name: str, key: str) -> str:
    return f"{RUN_OWNER}{name}#{key}"


def are_sequential(key: str, other: str) -> bool:
    """Return whether two history keys are in the same branch, or in a branch and its descendant."""
    first, second = (each.lstrip("~").partition(":")[0] + "/" for each in (key, other))
    return first.startswith(second) or second.startswith(first)


def reopen_holdings(before: dict[str, Step], kept: dict[str, Step]) -> dict[str, Step]:
    """Return the entries that a retry keeps, without the end records of critical sections that it may re-enter."""
    records = [key for key in before if key.startswith(HOLDING)]
    if not records:
        return kept
    positions, keys = {key: at for at, key in enumerate(before)}, {*kept}
    dropped = [key for key in before if key not in kept]
    dropped_at = [positions[key] for key in dropped]
    last_step = max((positions.get(key, 0) for key in kept if not key.startswith("~")), default=0)
    for record in records:
        if record.startswith(NONCE) and not dropped:  # a command that was in flight keeps its idempotency key
            continue
        request, _, token = record.removeprefix(HOLDING).partition("#")
        if request not in kept or record.endswith((_LOSS, NEEDED_BY_CLEANUP)):
            keys.discard(record)
        elif before[record][3] in (FINISHED, WITHDRAWN):  # neither can be undone
            keys.add(record)
        elif not token:
            start, end = positions[request], positions[record]
            # An edit may extend the last critical section.
            is_open = before[record][3] == UNLOCKED and last_step < end
            inside = range(bisect(dropped_at, start), bisect(dropped_at, end - 1))
            if is_open or any(are_sequential(dropped[at], request) for at in inside):
                keys.discard(record)
    return {key: step for key, step in (before | kept).items() if key in keys}


def reenters_lock(steps: dict[str, Step], dropped: Collection[str]) -> bool:
    """Return whether a retry that drops these keys resumes inside a critical section."""
    kept = reopen_holdings(steps, {key: step for key, step in steps.items() if key not in dropped})
    return any(step[0].startswith(_ACQUISITION) and HOLDING + key not in kept for key, step in kept.items())


class KeptJob(NamedTuple):
    """A job that an unfinished run has removed from its queue. The run keeps it, so that it can give it back."""

    place: str  # empty for a job of another coordinator
    is_acknowledged: bool  # whether the workflow has reported it as done, which `Queue.get` does not
    id: Hashable  # without a place, this and ``job`` are a key and value for `Workflows.outgoing`
    job: Any


class RunTickets:
    """A view of the tickets of one run.

    1. ``Run.requests`` lists exactly the run's waiting tickets.
    2. A finished run has no tickets.
    3. A run that is done keeps no jobs.
    """

    def __init__(self, flows: Workflows, name: str, coord: Coordinator) -> None:
        self._flows, self._name, self._coord = flows, name, coord
        self._run: Run = flows.runs[name]

    def _keys(self) -> list[str]:
        return [ticket.rpartition("#")[2] for ticket in self._coord._tickets.get(RUN_OWNER + self._name, ())]

    def request(
        self, key: str, command: str, place: str, args: Sequence[Any], wait: bool, is_cleanup: bool, job: Sequence[Any]
    ) -> Any:
        """Send ``command`` with the run's ticket, unless that ticket already waits or holds. Return the response.

        If ``job`` contains an ID, take that job or none.
        """
        coord, ticket = self._coord, run_ticket(self._name, key)
        if HOLDING + key in self._run.steps or self._is_lost(key) or (self._run.cancel and not is_cleanup):
            self._put_back(key)
            return INTERRUPTED
        if coord._where(ticket) == place:
            response = coord._places[place].answer(ticket)
        else:
            self._put_back(key)  # an edit has changed the request
            if job:
                response = coord.retake(place, ticket, command, [self._run.returned.get(key, job[0])], args)
            else:
                response = getattr(coord, command)(place, ticket, *args)
        if response is None and not wait:
            self._put_back(key)
            return False
        if response is None:
            self._run.requests[key] = place
        return response

    def release(self, key: str, end: bytes, command: str, args: Sequence[Any], where: str = "") -> bytes:
        """End a request with ``command``, and return the data of its end record. Its call ends with ``where``.

        For ``finish``, ``args`` is empty, or the copy of another coordinator's job.
        """
        self._run.requests.pop(key, None)
        if command == "finish":
            self._keep_job(key, args)
            args = ()
        getattr(self._coord, command)(run_ticket(self._name, key), *args)
        return self._record_end(key, LOST if end != WITHDRAWN and self._is_lost(key) else end, where)

    def _keep_job(self, key: str, foreign_copy: Sequence[Any]) -> None:
        if key not in self._run.steps:
            return
        is_acknowledged = not self._run.steps[key][0].startswith(REMOVAL)
        if foreign_copy:
            copy_id, destination, data = foreign_copy
            self._run.jobs[key] = tuple(KeptJob("", is_acknowledged, copy_id, (destination, data)))
            return
        ticket = run_ticket(self._name, key)
        place = self._coord._where(ticket)
        queue = self._coord._places.get(place)
        if isinstance(queue, QueueState) and ticket in queue.taken:
            self._run.jobs[key] = tuple(KeptJob(place, is_acknowledged, *queue.copy_of(ticket)))
            self._run.returned.pop(key, None)

    def return_dropped_jobs(self, *, acknowledged: bool = False) -> None:
        """Requeue the jobs whose requests have left the history. Only a rewind repeats ``acknowledged`` ones."""
        self._return_jobs([key for key in self._run.jobs if key not in self._run.steps], acknowledged)

    def return_removed_jobs(self) -> None:
        """Requeue the jobs from `Queue.get`. Without their end records, a retry has to take them again."""
        run = self._run
        if keys := [key for key, kept in run.jobs.items() if not KeptJob(*kept).is_acknowledged]:
            records = {HOLDING + key for key in keys}
            run.returned |= self._return_jobs(keys, False)
            run.replace_steps({key: step for key, step in run.steps.items() if key not in records})

    def _return_jobs(self, keys: Sequence[str], acknowledged: bool) -> dict[str, Hashable]:
        """Let go of these jobs. Return the IDs of those that are requeued, by key."""
        by_queue: dict[str, dict[str, tuple[Hashable, Any]]] = {}
        for key in keys:
            kept = KeptJob(*self._run.jobs.pop(key))
            if acknowledged or not kept.is_acknowledged:
                by_queue.setdefault(kept.place, {})[key] = kept.id, kept.job
        self._flows.outgoing.update(by_queue.pop("", {}).values())
        ids: dict[str, Hashable] = {}
        for place, copies in by_queue.items():
            restored = self._coord._place(place, QueueState).restore([*copies.values()], self._coord)
            ids.update(zip(copies, restored, strict=True))
            self._coord._settle(place)
        return ids

    def _is_lost(self, key: str) -> bool:
        return HOLDING + key + _LOSS in self._run.steps

    def _record_end(self, key: str, end: bytes, where: str = "") -> bytes:
        run = self._run
        if HOLDING + key not in run.steps:
            run.steps[HOLDING + key] = f"release {where}".rstrip(), b"", True, end, now()
            run.internal, run.size = run.internal + 1, run.size + len(end)
        return run.steps[HOLDING + key][3]

    def _put_back(self, key: str) -> None:
        self._run.requests.pop(key, None)
        self._coord.put_back(run_ticket(self._name, key))

    def notify(self, key: str, response: Any) -> None:
        """Tell the run's worker that a request was answered or lost, or resume the run if it waits for that."""
        run = self._run
        run.requests.pop(key, None)
        if response is None:
            self._record_end(key + _LOSS, LOST)
        if run.ticket:
            emit(f"@{process_of(run.ticket)}", [run_ticket(self._name, key), None if response is None else True])
        elif response is not None and self._name not in self._flows.failures and not run.doing:
            # Without a worker, only a paused run has ``doing``. One that has crashed resumes after its backoff.
            self._flows._wake_now(self._name, self._coord)

    def interrupt(self) -> None:
        """Withdraw the waiting requests of a cancelled run."""
        for key in reversed([*self._run.requests]):
            self._put_back(key)
            if self._run.ticket:
                self.notify(key, INTERRUPTED)

    def suspend(self, awaited: Collection[str]) -> None:
        """Withdraw the requests that an edit has removed. Resume the run if an ``awaited`` one has been answered."""
        for key in self._keys():
            if key not in self._run.steps and key not in awaited:
                self._put_back(key)
        if any(key not in self._run.requests for key in awaited):
            self._flows._wake_now(self._name, self._coord)

    def release_all(self, error: str = "") -> None:
        """Release everything. With ``error``, the attempts of the run's jobs count as failures."""
        self.interrupt()  # first, or these requests would be granted what the others release
        for key in self._keys():
            if key not in self._run.steps and self._run.code:  # a run that is done has neither history nor code
                self._put_back(key)
            elif error:
                self._coord._lose(run_ticket(self._name, key), error)
            else:
                self._coord.leave(run_ticket(self._name, key))

    def check(self) -> None:
        answered = self._coord.answers([run_ticket(self._name, key) for key in self._keys()])
        waiting = {key for key in self._keys() if run_ticket(self._name, key) not in answered}
        assert self._run.requests.keys() == waiting, "1: the run knows what it waits for"
        assert self._run.outcome is None or not self._keys(), "2: a finished run holds nothing"
        assert self._run.code or not self._run.jobs, "3: a run that is done has consumed its jobs"
