"""`rayraft.Coordinator`: the commands and queries behind locks, queues, workflows and other primitives.

A ticket is the ID of one client request that waits for or holds a lock, a job or another resource.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from rayraft.machine.api.context import after, cancel, emit, now, on_process_exit
from rayraft.machine.api.decorators import command, marked_methods, query
from rayraft.machine.calls import freeze_result
from rayraft.machine.coordination.barriers import BarrierState, LatchState
from rayraft.machine.coordination.holdings import RUN_OWNER, RunTickets
from rayraft.machine.coordination.ledgers import SHARED, Ledger
from rayraft.machine.coordination.locks import LockRequest, LockState
from rayraft.machine.coordination.part_keys import part_key
from rayraft.machine.coordination.places import PrimitiveState, batch_of, is_batch, process_of
from rayraft.machine.coordination.pools import CLOSED, SHARED_POOL
from rayraft.machine.coordination.queued_calls import is_queued_call, keep_answer
from rayraft.machine.coordination.queues import JOB_OVERHEAD_BYTES, QueueState, payload_size
from rayraft.machine.coordination.registry import KINDS, Primitives
from rayraft.machine.coordination.retries import Retrying
from rayraft.machine.coordination.runs import CANCELLED, DEDUPLICATED_COMMANDS, RUNS, TIMED_OUT
from rayraft.machine.coordination.schedules import Definition, Schedules
from rayraft.machine.coordination.workflows import Submission, Workflows
from rayraft.machine.pickling.arguments import PLAIN_SCALARS

if TYPE_CHECKING:
    from rayraft.machine.typed import HandleMembers
else:
    HandleMembers = object

Kind = TypeVar("Kind", bound=PrimitiveState)
Answer = TypeVar("Answer")
ELECTION = "election/"  # the name prefix of locks whose holder is published to watchers


class Coordinator(HandleMembers):
    """Hosts thousands of named locks, semaphores, elections, queues, batch jobs, barriers and latches in one group.

    Start it with ``rayraft.start(rayraft.Coordinator, name="coord", ...)``. Applications do not call its methods
    directly. They pass its handle to `rayraft.Lock`, `rayraft.Semaphore`, `rayraft.Election`, `rayraft.Queue`,
    `rayraft.Progress`, `rayraft.Barrier` and `rayraft.Latch`.
    """

    # A "place" is a named primitive, such as a lock or a queue.
    # 1. A primitive without state is deleted.
    # 2. Every ticket that waits or holds something is registered with its process, and each such process has one exit
    #    callback. A workflow run takes the place of the process in its own tickets, and has no callback.
    # 3. A waiting ticket gets exactly one response or withdraws. After that, it is notified only of a loss.
    # 4. A primitive with delayed work has one timer, for the earliest deadline.
    # 5. Stored data refers to the four attributes, `_wake`, `_time_over` and `_process_ended`. Never rename them.

    def __init__(self) -> None:
        self._places = Primitives()
        self._tickets: dict[str, dict[str, tuple[str, int]]] = {}  # process -> ticket -> (primitive, TTL timer)
        self._ends: dict[str, int] = {}  # process -> its exit callback
        self._alarms: dict[str, tuple[float, int]] = {}  # primitive -> (earliest deadline, its timer)

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_places": self._places.dump()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _places=Primitives(state["_places"]))
        self._places.migrate()
        vars(self).setdefault("_alarms", {})  # last, as in __init__, because attribute order affects the digest

    # --- primitives ---------------------------------------------------------------------------------------------------

    def _place(self, name: str, kind: type[Kind], *fields: int) -> Kind:
        """Return the named lock, queue or other primitive, creating it from the given field values if it is missing."""
        place = self._places.get(name)
        if place is None and KINDS.get(name.partition("/")[0]) is kind:
            place = self._places[name] = kind(*fields)
        if not isinstance(place, kind):
            kinds = [f"{word}/" for word, known in KINDS.items() if known is kind]
            raise ValueError(
                f"{name!r} must begin with {' or '.join(kinds)}: use rayraft.Lock, rayraft.Queue and the like"
            )
        return place

    def _matching(self, prefix: str) -> list[tuple[str, PrimitiveState]]:
        return [(name, self._places[name]) for name in sorted(each for each in self._places if each.startswith(prefix))]

    def _settle(self, name: str) -> None:
        """Delete a lock, queue or other primitive if it is empty, and schedule a timer for its earliest deadline."""
        place = self._places.get(name)
        if isinstance(place, Retrying) and not (place.deadlines or place.resting or self._alarms) and not place.is_idle:
            return  # the common case
        self._places.tidy(name)
        place = self._places.get(name)
        due = place.next_deadline if isinstance(place, Retrying) else None
        ordered_for, call = self._alarms.get(name, (None, 0))
        if due != ordered_for:
            cancel(call)
            self._alarms.pop(name, None)
            if due is not None:  # add 1 ms, because timers are truncated to whole milliseconds
                self._alarms[name] = due, after(max(0.0, due - now()) + 0.001, self._wake, name)

    def _wake(self, name: str) -> None:
        self._alarms.pop(name, None)
        place = self._places.get(name)
        if isinstance(place, Retrying):
            place.wake(self)
        self._settle(name)

    # --- tickets ------------------------------------------------------------------------------------------------------

    def _register(self, ticket: str, name: str) -> None:
        process = process_of(ticket)
        tickets = self._tickets.get(process)
        if tickets is None:
            tickets = self._tickets[process] = {}
            self._ends[process] = (
                0 if process.startswith(RUN_OWNER) else on_process_exit(process, self._process_ended, process)
            )
        tickets[ticket] = name, 0

    def begin(self, ticket: str, ttl: float | None) -> None:
        """Start the TTL of a client's request (``ticket``) once it has been granted."""
        if ttl is not None:
            tickets = self._tickets[process_of(ticket)]
            name, timer = tickets[ticket]
            cancel(timer)
            tickets[ticket] = name, after(ttl, self._time_over, ticket)

    def end(self, ticket: str) -> None:
        """Unregister a client's request (``ticket``) that no longer waits for or holds anything."""
        process = process_of(ticket)
        tickets = self._tickets.get(process, {})
        _, timer = tickets.pop(ticket, ("", 0))
        if timer:
            cancel(timer)
        if not tickets and process in self._ends:
            del self._tickets[process]
            cancel(self._ends.pop(process))

    def tell(self, ticket: str, answer: Any) -> None:
        """Send a client the result of its request (``ticket``). None means that it lost its lock or job."""
        if ticket.startswith(RUN_OWNER):
            run, _, key = ticket.removeprefix(RUN_OWNER).rpartition("#")
            RunTickets(self._flows(), run, self).notify(key, answer)
        else:
            if is_queued_call(ticket):
                keep_answer(self._flows().runs, ticket, answer)
            emit(f"@{process_of(ticket)}", [ticket, answer])

    def _where(self, ticket: str) -> str:
        """Return the name of the lock, queue or other primitive that a request belongs to, or "" if it is unknown."""
        return self._tickets.get(process_of(ticket), {}).get(ticket, ("", 0))[0]

    @command
    def leave(self, ticket: str) -> bool:
        """Cancel a waiting request, or release its lock or job to the next waiter. Return whether it was known."""
        name = self._where(ticket)
        if name:
            led = self._leader(name)
            self._places[name].leave(ticket, self)
            self._announce(name, led)
            self._places.tidy(name)
        return bool(name)

    @command
    def withdraw(self, ticket: str) -> bool:
        """Cancel a waiting request. Return False if it has been answered and the response is already in flight."""
        name = self._where(ticket)
        return bool(name) and self._places[name].waits(ticket) and self.leave(ticket)

    @command
    def renew(self, ticket: str, ttl: float) -> bool:
        """Restart the TTL of the lock or job that ``ticket`` holds. Return False if it has expired."""
        name = self._where(ticket)
        if not name or self._places[name].waits(ticket):
            return False
        self.begin(ticket, ttl)
        return True

    @query
    def answers(self, tickets: list[str]) -> dict[str, Any]:
        """Return the results of the requests with these IDs, for a client that missed their notifications.

        Requests that are still waiting are omitted, and unknown IDs map to None.
        """
        found = {}
        for ticket in tickets:
            name = self._where(ticket)
            if not name or not self._places[name].waits(ticket):
                found[ticket] = self._places[name].answer(ticket) if name else None
        return found

    def _time_over(self, ticket: str) -> None:
        self._lose(ticket, "it was not done within its time to live")
        self.tell(ticket, None)

    def _lose(self, ticket: str, why: str) -> None:
        """Revoke the lock or work item that a request holds. For a work item, this counts as a failed attempt."""
        if not self._give_back(ticket, why):
            self.leave(ticket)

    def _process_ended(self, process: str) -> None:
        """Release the locks and jobs of a process that has exited.

        Its waiting requests are canceled first, or they would be granted what its other requests release.
        """
        tickets = [*self._tickets.get(process, {})]
        for ticket in [one for one in tickets if self._places[self._where(one)].waits(one)]:
            self.leave(ticket)
        for ticket in tickets:
            self._lose(ticket, "its worker's process has ended")

    # --- locks, semaphores, elections ---------------------------------------------------------------------------------

    @command
    def acquire(
        self,
        name: str,
        ticket: str,
        wait: bool = True,
        size: int = 1,
        amount: int = 1,
        ttl: float | None = None,
        value: Any = None,
    ) -> int | None:
        """Acquire a lock or semaphore and return a fencing token.

        If it is unavailable, return None when the request is queued, or 0 when ``wait`` is False.
        """
        lock = self._place(name, LockState, size, size)
        if lock.size != size and not lock.is_resized:
            raise ValueError(f"{name!r} has {lock.size} places, not {size}, and is in use: its users must agree")
        if amount > lock.size:
            self._places.tidy(name)
            raise ValueError(f"{name!r} has {lock.size} places, so nobody can have {amount}: it can be resized")
        self._register(ticket, name)
        token = lock.enter(ticket, LockRequest(amount, ttl, value), wait, self)
        if token == 0:
            self.end(ticket)
        elif token:
            self._announce(name, None)
        return token

    @command
    def resize(self, name: str, size: int) -> None:
        """Resize a semaphore. The new size overrides the size that its clients pass."""
        self._place(name, LockState, size, size).resize(size, self)

    def _leader(self, name: str) -> tuple[Any, int] | None:
        """Return the value and token of an election's leader."""
        if name.startswith(ELECTION) and isinstance(lock := self._places.get(name), LockState):
            for turn in lock.holding.values():
                return turn.request.value, turn.token
        return None

    def _announce(self, name: str, before: tuple[Any, int] | None) -> None:
        """Notify an election's watchers if its leader is different from ``before`` or has resigned."""
        leader = self._leader(name)
        if leader is not None and (before is None or leader[1] != before[1]):
            emit(name, leader)
        elif leader is None and before is not None:
            emit(name)

    @query
    def scan(self, prefix: str = "") -> list[tuple[str, Any]]:
        """Return each election's name with its leader's value and token, for `rayraft.watch`."""
        names = [name for name in self._places if name.startswith(ELECTION) and name.startswith(prefix)]
        leaders = [(name, self._leader(name)) for name in sorted(names)]
        return [(name, leader) for name, leader in leaders if leader is not None]

    # --- barriers, latches --------------------------------------------------------------------------------------------

    @command
    def forget(self, name: str) -> bool:
        """Delete a batch job's progress record or a latch. Return False if a client is still using it."""
        if self._is_in_use(name):
            return False
        self._places.pop(name, None)
        self._settle(name)
        return True

    def _is_in_use(self, name: str) -> bool:
        place = self._places.get(name)
        if isinstance(place, Ledger):
            return bool(place.doing or place.workers)
        if isinstance(place, LatchState):
            return bool(place.waiting)
        return place is not None and any(each[0] == name for own in self._tickets.values() for each in own.values())

    @command
    def meet(self, name: str, ticket: str, parties: int) -> int | None:
        """Arrive at a barrier. Return the caller's rank if it is the last to arrive, or None if it must wait."""
        barrier = self._place(name, BarrierState, parties)
        if barrier.parties != parties:
            raise ValueError(f"{name!r} waits for {barrier.parties} parties, not {parties}: its users must agree")
        self._register(ticket, name)
        rank = barrier.meet(ticket, self)
        self._places.tidy(name)
        return rank

    @command
    def count_down(self, name: str, count: int, by: int = 1) -> int:
        """Decrement a latch and return the remaining count."""
        return self._place(name, LatchState, count).count_down(by, self)

    @command
    def pass_by(self, name: str, ticket: str, count: int) -> bool | None:
        """Wait on a latch. Return True if its count is 0, or None if the caller must wait."""
        open_now = self._place(name, LatchState, count).pass_by(ticket)
        if open_now is None:
            self._register(ticket, name)
        return open_now

    # --- queues -------------------------------------------------------------------------------------------------------

    @command
    def put(
        self,
        name: str,
        ticket: str,
        values: list[Any],
        wait: bool = True,
        maxsize: int = 0,
        ids: Sequence[str] = (),
        delay: float = 0.0,
    ) -> bool | list[int] | None:
        """Enqueue jobs. Return True on success. If the queue is full, return None to wait, or False without ``wait``.

        With ``ids``, duplicate jobs are skipped, and success is a one-item list with the number of jobs added.
        """
        queue = self._place(name, QueueState)
        queue.maxsize = maxsize
        done = queue.put(ticket, values, wait, self, ids, delay)
        if done is None:
            self._register(ticket, name)
        self._settle(name)
        return done

    @command
    def take(
        self,
        name: str,
        ticket: str,
        wait: bool = True,
        keep: bool = True,
        ttl: float | None = None,
        finished: Iterable[str] = (),
        attempts: int | None = None,
    ) -> list[Any] | bool | None:
        """Return a job and its attempt count. If there is none, return None to wait, or False without ``wait``.

        ``finished`` lists the tickets of completed jobs. ``attempts`` is the number of failures after which the job is
        dead-lettered (0 for never). If it is given, the job's ID is also returned.
        """
        for each in finished:
            self.finish(each)
        queue = self._place(name, QueueState)
        self._register(ticket, name)
        taker = (keep, ttl) if attempts is None else (keep, ttl, attempts)
        job = queue.take(ticket, taker, wait, self)
        if job is False:
            self.end(ticket)
        self._settle(name)
        return job

    @command
    def take_batch(
        self, name: str, ticket: str, count: int, max_bytes: float, ttl: float | None, attempts: int
    ) -> list[Any]:
        """Take up to ``count`` jobs without waiting, and stop after the one that reaches ``max_bytes``.

        Return the jobs as `take` does, and whether the queue has run out. Each job's ticket is ``ticket`` with its
        position appended.
        """
        jobs: list[Any] = []
        while len(jobs) < count and max_bytes > 0:
            job: Any = self.take(name, f"{ticket}{len(jobs)}", False, True, ttl, (), attempts)
            if not job:
                return [jobs, True]
            jobs.append(job)
            max_bytes -= JOB_OVERHEAD_BYTES + payload_size(job[0])
        return [jobs, False]

    # --- ledgers ------------------------------------------------------------------------------------------------------

    @command
    def plan(self, name: str, keys: list[Hashable], items: str = SHARED, size: int | None = None) -> None:
        """Register the work items of a batch job. ``items`` names their work list, and ``size`` is its length."""
        self._place(name, Ledger).plan(keys, items, size, self)

    @command
    def work(
        self,
        name: str,
        ticket: str,
        ttl: float | None = None,
        finished: Iterable[str] = (),
        wait: bool = True,
        attempts: int | None = None,
        items: str | None = None,
    ) -> list[Any] | bool | None:
        """Claim the next work item of a batch job. Return it with its attempt count, or None if the caller must wait.

        False means that no items remain, or that none is available and ``wait`` is False. ``items`` names the work list
        to take from. ``finished`` lists the tickets of completed items.
        """
        for each in finished:
            self.finish(each)
        self._register(ticket, name)
        part = self._place(name, Ledger).take(ticket, ttl, wait, self, attempts, items)
        if part is False:
            self.end(ticket)
        return part

    @query
    def counts(self, name: str, items: str | None = None) -> dict[str, int]:
        """Return how many work items of a batch job are in each state, for one work list or all current lists."""
        ledger = self._places.get(name)
        return ledger.counts(items) if isinstance(ledger, Ledger) else {}

    # --- completing and failing work ----------------------------------------------------------------------------------

    @command
    def finish(self, ticket: str) -> bool:
        """Mark a queue job or batch work item as done. Return False if the caller no longer holds it."""
        name = self._where(ticket)
        place = self._places.get(name)
        if not isinstance(place, (QueueState, Ledger)):
            return False
        done = place.finish(ticket, self)
        self._settle(name)
        return done

    @command
    def finish_batch(self, tickets: Sequence[str]) -> None:
        """Call `finish` for each ticket."""
        for ticket in tickets:
            self.finish(ticket)

    @command
    def fail(self, ticket: str, error: str) -> bool:
        """Report that a queue job or batch work item failed. Return whether the caller's request was known."""
        return self._give_back(ticket, error)

    @command
    def put_back(self, ticket: str) -> bool:
        """Requeue the job or work item that the caller holds, or all of a batch, without counting the attempt."""
        if is_batch(ticket):
            tickets = [each for each in self._tickets.get(process_of(ticket), ()) if batch_of(each) == ticket]
            for each in tickets:
                self.put_back(each)
            return bool(tickets)
        return self._give_back(ticket, None, begun=False) or self.leave(ticket)

    @command
    def decline(self, ticket: str) -> bool:
        """Requeue a job or work item at the back of its queue. Return whether the caller's request was known."""
        name = self._where(ticket)
        if not isinstance(queue := self._places.get(name), QueueState):
            return self.leave(ticket)
        queue.decline(ticket, self)
        self._settle(name)
        return True

    def _give_back(self, ticket: str, error: str | None, *, begun: bool = True) -> bool:
        """Release the job, work item or workflow run that a request holds. Return False for other kinds of request."""
        name = self._where(ticket)
        place = self._places.get(name)
        if not isinstance(place, Retrying):
            return False
        place.leave(ticket, self, error, begun=begun)
        self._settle(name)
        return True

    @query
    def failed(self, prefix: str = "", limit: int = 1000, values: bool = True) -> dict[str, list[list[Any]]]:
        """Return up to ``limit`` dead-lettered or backing-off items per primitive.

        Each item lists its ID, value, failure count, last error, that error's process and time, and the seconds until
        its next attempt. Without ``values``, None replaces each value, so that the caller does not unpickle it.
        """
        found = {name: place.failed()[:limit] for name, place in self._matching(prefix) if isinstance(place, Retrying)}
        if not values:
            found = {name: [[each[0], None, *each[2:]] for each in failed] for name, failed in found.items()}
        return {name: failed for name, failed in found.items() if failed}

    @query
    def sealed_failures(self, prefix: str, limit: int, values: bool) -> dict[str, list[list[Any]]]:
        """Like `failed`, but pickle each ID and value separately, and start each item with its internal key."""
        listing = self.failed(prefix, limit, values)
        for name, rows in listing.items():
            place: Any = self._places[name]
            for key, row in zip(place._failed(), rows, strict=False):
                row[:2] = key if isinstance(place, Ledger) else part_key(row[0]), *map(freeze_result, row[:2])
        return listing

    @command
    def retry(self, name: str, ids: Sequence[Hashable] = (), items: str | None = None) -> int:
        """Retry the jobs or parts with these IDs now, or all failed ones. Return how many were retried."""
        place = self._places.get(name)
        found = place.retry(ids, items, self) if isinstance(place, Retrying) else 0
        self._settle(name)
        return found

    @command
    def drop(self, name: str, ids: Sequence[Hashable]) -> int:
        """Discard these jobs or parts. Return how many existed."""
        place = self._places.get(name)
        found = sum([place.drop(each, self) for each in ids]) if isinstance(place, Retrying) else 0
        self._settle(name)
        return found

    # --- workflow runs; ``clock`` is the caller's wall-clock time -----------------------------------------------------

    def _flows(self, clock: float | None = None, *, is_worker: bool = False) -> Schedules:
        flows = self._place(RUNS, Schedules)
        if clock is not None:
            flows.set_clock(clock)
            if is_worker and flows.schedules:
                flows.report_clock(clock)
        return flows

    def _settled(self, answer: Answer) -> Answer:
        self._settle(RUNS)
        return answer

    @command
    def begin_run(
        self,
        run: str,
        code: bytes,
        clock: float,
        delay: float = 0.0,
        pool: str = SHARED_POOL,
        submission: Sequence[Any] = (),
    ) -> bool | str | None:
        """Submit a run to a worker pool. Return whether the pool has workers, or None for an unknown run without code.

        A closed pool rejects the run with `CLOSED`, so a caller that crashes before creating workers leaves no run
        behind. ``submission`` holds the fields of a `Submission`. `Workflows.refusal` lists the other rejections.
        """
        flows = self._flows(clock)
        if pool != SHARED_POOL and not flows.generation_of(pool):
            return self._settled(CLOSED)
        if refusal := flows.refusal(run, code, details := Submission(*submission), keep=True):
            return self._settled(refusal)
        flows.submit(run, code, True, delay, pool, details, self)
        return self._settled(flows.has_workers(pool) if run in flows.runs else None)

    @command
    def set_schedule(
        self,
        run: str,
        code: bytes,
        clock: float,
        pool: str,
        definition: Sequence[Any],
        sources: bytes,
        inherited: Sequence[Any],
    ) -> bool | str:
        """Create or update a schedule, or return `CLOSED` like `begin_run`. See `Schedules.set_schedule`."""
        flows = self._flows(clock)
        if pool != SHARED_POOL and not flows.generation_of(pool):
            return self._settled(CLOSED)
        flows.set_schedule(run, code, clock, pool, Definition(*definition), sources, inherited, self)
        return self._settled(True)

    @command
    def report_clock(self, clock: float) -> None:
        """Report the wall-clock time that schedules follow. See `Schedules.report_clock`."""
        self._flows(clock, is_worker=True)
        self._settle(RUNS)

    @command
    def open_pool(self, pool: str, clock: float, replaces: Sequence[str] = ()) -> int:
        """Open a worker pool if it is closed, and return its generation. See `Scheduling.open_pool`."""
        if pool == SHARED_POOL:
            raise ValueError("the key of a worker pool is a non-empty string: use rayraft.Flow(...).start()")
        return self._settled(self._flows(clock).open_pool(pool, replaces, self))

    @command
    def serve_pool(self, name: str, ticket: str, pool: str, clock: float, generation: int) -> list[Any] | bool | None:
        """Take the next run of a pool, or wait for one. See `Scheduling.serve`."""
        self._register(ticket, name)
        answer = self._flows(clock, is_worker=True).serve(ticket, pool, generation, self)
        if answer is False:
            self.end(ticket)
        return self._settled(answer)

    @command
    def take_runs(self, tickets: Sequence[str], pool: str, generation: int) -> list[list[Any]]:
        """Claim up to half of a worker pool's queued workflow runs without waiting, one for each ID in ``tickets``."""
        flows, answers = self._flows(), list[Any]()
        queued = len(flows.pools[pool].line) if flows.is_current(pool, generation) else 0
        for ticket in tickets[: (queued + 1) // 2]:
            self._register(ticket, RUNS)
            answers.append(flows.serve(ticket, pool, generation, self))
        return self._settled(answers)

    @command
    def close_pool(self, pool: str, generation: int, idle_s: float = 0.0, if_empty: bool = False) -> bool:
        """Close an idle worker pool. Return whether the calling worker actors may exit. See `Scheduling.close_pool`."""
        return self._settled(self._flows().close_pool(pool, generation, idle_s, if_empty, self))

    @command
    def fail_pool(self, pool: str, data: bytes, error: str) -> int:
        """Fail the runs that wait in a pool whose workers cannot start. Return how many there were."""
        return self._settled(self._flows().fail_pool(pool, data, error, self))

    @command
    def pause_pool(self, pool: str) -> None:
        """Pause the runs of a worker pool whose runtime environment is lost, until `open_pool` or `leave_pool`."""
        self._flows().pause_pool(pool, self)
        self._settle(RUNS)

    @command
    def leave_pool(self, former: str, pool: str, prefix: str, exact: bool) -> int:
        """Resume runs of a paused worker pool in another one. See `Parenting.leave_pool`."""
        return self._settled(self._flows().leave_pool(former, pool, prefix, exact, self))

    @query
    def worker_pools(self) -> dict[str, dict[str, int]]:
        """Return a summary of each worker pool except the shared one."""
        flows = self._places.get(RUNS)
        return flows.pool_summaries() if isinstance(flows, Workflows) else {}

    @query
    def displaced_runs(self, pool: str) -> int:
        """Return how many workflow runs were started in this worker pool but are now assigned to another."""
        flows = self._places.get(RUNS)
        return len(flows.displaced.groups.get(pool, ())) if isinstance(flows, Workflows) else 0

    @query
    def lacks_workers(self, run: str) -> bool:
        """Return whether a run waits in a pool that has no workers."""
        flows = self._places.get(RUNS)
        return isinstance(flows, Workflows) and run in flows.line and not flows.has_workers(flows.pool_of(run))

    @command
    def join_run(
        self,
        name: str,
        ticket: str,
        run: str,
        clock: float | None,
        code: bytes = b"",
        works: bool = True,
        again: bool = False,
        submission: Sequence[Any] = (),
        awaits_cleanup: bool = True,
    ) -> list[Any] | bool | str | None:
        """Execute a run, or wait for it to finish. See `Scheduling.ask`, and `begin_run` for ``submission``.

        The response is `CANCELLED` if the run is canceled meanwhile. Without ``awaits_cleanup``, this also applies to a
        run that was already canceled.
        """
        flows = self._flows(clock, is_worker=not run)
        if refusal := flows.refusal(run, code, details := Submission(*submission), keep=False):
            return self._settled(refusal)
        self._register(ticket, name)
        if run:
            again = flows.submit(run, code, False, 0.0, SHARED_POOL, details, self, again)
        is_cancelled = not awaits_cleanup and flows.is_in(run, [CANCELLED]) and flows.runs[run].is_cleaning_up
        answer = CANCELLED if is_cancelled else flows.ask(ticket, run, works, again, self)
        if answer is False or is_cancelled:
            self.end(ticket)
        return self._settled(answer)

    @query
    def run_generation(self, run: str) -> int | None:
        """Return the generation of a run's replay rules, or None if there is no such run."""
        flows = self._places.get(RUNS)
        return flows.runs[run].generation if isinstance(flows, Workflows) and run in flows.runs else None

    @command
    def adopt_run(self, name: str, ticket: str, former: str, clock: float) -> list[Any] | bool:
        """Take over the workflow run that the request ``former`` holds. Return False if it holds none."""
        self._register(ticket, name)
        answer = self._flows(clock).adopt(ticket, former, self)
        if answer is False:
            self.end(ticket)
        return self._settled(answer)

    @command
    def record_step(self, ticket: str, key: str, call: str, mark: bytes, well: bool, data: bytes) -> bool | str:
        """Append a step's outcome to a workflow run's history.

        Return True, the run's cancellation reason, or False if the calling worker no longer holds the run.
        """
        flows = self._flows()
        return self._settled(flows.record(ticket, key, call, mark, well, data) and flows.acknowledgement(ticket, self))

    @command
    def read_in_run(self, name: str, ticket: str, own: str, key: str, call: str, mark: bytes) -> Any:
        """Receive the next message sent to a workflow run.

        Return it in a one-item list, None if the caller must wait, or False if the ticket ``own`` holds no run.
        """
        self._register(ticket, name)
        message = self._flows().read(ticket, own, key, call, mark)
        if message is not None:
            self.end(ticket)
        return self._settled(message)

    @command
    def note_steps(self, ticket: str, doing: list[str]) -> None:
        """Record which long-running steps are in progress."""
        flows = self._flows()
        if ticket in flows.taken:
            flows.runs[flows.taken[ticket]].doing = doing
        self._settle(RUNS)

    @command
    def note_progress(self, ticket: str, doing: list[str], attempts: dict[str, Any], waits: Sequence[str]) -> None:
        """Like `note_steps`, but also record the attempts of retried steps, by history key, and the run's waits."""
        flows = self._flows()
        if ticket in flows.taken:
            run = flows.runs[flows.taken[ticket]]
            run.doing, run.waits = doing, waits
            run.attempts.update(attempts)
        self._settle(RUNS)

    @command
    def replace_run_code(
        self, run: str, expected: bytes, code: bytes, pool: str, submission: Sequence[Any]
    ) -> bool | str:
        """Give a run new code. See `Workflows.replace_code`, and `begin_run` for the rejections."""
        flows = self._flows()
        if pool != SHARED_POOL and not flows.generation_of(pool):
            return self._settled(CLOSED)
        refusal = flows.refusal(run, b"", details := Submission(*submission), keep=True)
        return self._settled(refusal or flows.replace_code(run, expected, code, pool, details, self))

    @command
    def pause_run(
        self,
        ticket: str,
        until: float | None,
        listens: bool,
        clock: float,
        knows_cancel: bool = False,
        awaited: Sequence[str] = (),
        requests: Sequence[str] = (),
    ) -> bool:
        """Suspend a run until a time, a message, the end of an ``awaited`` run, or a grant for its ``requests``."""
        flows = self._flows(clock)
        run = flows.taken.get(ticket, "")
        if is_suspended := flows.suspend(ticket, until, listens, knows_cancel, awaited, self, requests):
            RunTickets(flows, run, self).suspend({*requests})
        return self._settled(is_suspended)

    @command
    def request_in_run(self, ticket: str, *request: Any) -> list[Any] | bool:
        """Request a lock or job for a run. Return the response of `RunTickets.request` and the cancellation reason."""
        flows = self._flows()
        if (run := flows.taken.get(ticket)) is None:
            return self._settled(False)
        return self._settled([RunTickets(flows, run, self).request(*request), flows.runs[run].cancel])

    @command
    def release_in_run(self, ticket: str, *release: Any) -> bytes | bool:
        """Release a run's lock or job and record that, atomically. See `RunTickets.release`."""
        flows = self._flows()
        return self._settled(ticket in flows.taken and RunTickets(flows, flows.taken[ticket], self).release(*release))

    @command
    def release_at(self, ticket: str, *release: Any) -> bytes | bool:
        """Like `release_in_run`. A group that has this command also records where the workflow has released it."""
        return self.release_in_run(ticket, *release)

    @query
    def outgoing_job(self, destination: str, skipped: Sequence[str]) -> list[Any] | None:
        """Return the ID, destination and data of the newest job that a run gives back to another coordinator.

        Only that ``destination`` counts, unless it is empty, and none of the ``skipped`` ones.
        """
        flows = self._places.get(RUNS)
        for copy_id, (name, data) in reversed(flows.outgoing.items()) if isinstance(flows, Workflows) else ():
            if destination in ("", name) and name not in skipped:
                return [copy_id, name, data]
        return None

    @command
    def delete_outgoing_job(self, copy_id: str) -> None:
        """Delete the copy of a job that its own coordinator has requeued."""
        self._settled(self._flows().outgoing.pop(copy_id, None))

    @command
    def restore_job(self, name: str, job_id: Hashable, value: Any, attempt: int) -> None:
        """Put a job that another coordinator's run gives back at the front of its queue."""
        self._place(name, QueueState).restore([(job_id, (value, attempt))], self)
        self._settle(name)

    @command
    def retake(self, name: str, ticket: str, method: str, job: Sequence[Any], args: Sequence[Any]) -> Any:
        """Call `take` or `work` for the job whose ID is ``job[0]``. Return False if that job is not available."""
        source = self._places.get(name)
        if source is None or not source.move_to_front(job[0], ticket):
            return False
        return getattr(self, method)(name, ticket, *args)

    @command
    def end_run(
        self,
        ticket: str,
        well: bool,
        data: bytes,
        error: str = "",
        again: Sequence[str] = (),
        always: bool = True,
        children: Sequence[str] | None = None,
        observed_failures: Sequence[str] | None = None,
        unread: int | None = None,
    ) -> bool | str | list[Any]:
        """Record a run's outcome, and the steps and ``children`` to repeat on a retry. See `Workflows.finish`."""
        flows, outcome = self._flows(), (well, data, error, (again, always), children)
        if unread is None:
            return self._settled(flows.finish(ticket, *outcome, self))
        return self._settled(flows.finish_with_report(ticket, outcome, observed_failures, unread, self))

    @command
    def continue_run(self, ticket: str, arguments: bytes, read: Sequence[str]) -> bool:
        """Restart a run with new arguments and an empty history. See `Workflows.continue_as_new`."""
        return self._settled(self._flows().continue_as_new(ticket, arguments, read, self))

    @command
    def send_from_run(
        self, ticket: str, run: str, message: bytes, key: str, call: str, mark: bytes, data: bytes
    ) -> Any:
        """Send a message and record it in the sender's history, atomically. Return None if it is undeliverable."""
        flows = self._flows()
        if ticket in flows.taken and key not in flows.runs[flows.taken[ticket]].steps:
            if not flows.send_from(flows.taken[ticket], key, run, message, self):
                return self._settled(None)
            flows.record(ticket, key, call, mark, True, data)
        return self._settled(ticket in flows.taken)

    @command
    def call_from_run(self, ticket: str, key: str, digest: bytes, method: str, *args: Any) -> list[Any] | bool:
        """Apply a command once for the history entry ``key``, and keep its reply until that entry is recorded.

        Return the reply in a list, or False if the calling worker no longer holds the run. The first 8 bytes of
        ``digest`` identify the call. If the rest has changed, the original digest follows the reply.
        """
        if method not in DEDUPLICATED_COMMANDS:
            raise ValueError(f"method must be one of {', '.join(DEDUPLICATED_COMMANDS)}, not {method!r}")
        flows = self._flows()
        if ticket not in flows.taken:
            return self._settled(False)
        replies = flows.runs[flows.taken[ticket]].replies
        if key in replies and replies[key][1] is None:  # an earlier execution's request may still be waiting
            self.leave(replies.pop(key)[2])
        if key in replies and replies[key][0][:8] == digest[:8]:
            return [replies[key][1]] if replies[key][0] == digest else [replies[key][1], replies[key][0]]
        if (reply := getattr(self, method)(*args)) is not None:
            replies[key] = [digest, reply]
        elif method in ("put", "meet") and is_queued_call(args[1]):
            replies[key] = [digest, None, args[1]]
        return [reply]

    @command
    def cancel_run(self, run: str, cleanup: bool) -> bool:
        """Cancel a run and its descendants. Return False if it was already done or canceled."""
        return self._settled(self._flows().cancel(run, cleanup, self))

    def run_timed_out(self, run: str) -> None:
        """Cancel a run when its timer fires. Stored timers refer to this method by name."""
        self._settled(self._flows().cancel(run, True, self, TIMED_OUT))

    @command
    def rewind_run(self, run: str, entries: int, discards_messages: bool = False) -> bool:
        """Retry a failed or canceled run, keeping only its first history entries. Other runs are unaffected."""
        return self._settled(self._flows().rewind(run, entries, self, discards_messages))

    @query
    def rewind_blockers(self, run: str, entries: int) -> list[str]:
        """Return the runs whose pending cleanup makes `rewind_run` refuse."""
        flows = self._places.get(RUNS)
        return flows.rewind_blockers(run, entries) if isinstance(flows, Workflows) and run in flows.runs else []

    @command
    def forget_runs(self, runs: Sequence[str], state: str, caller: str = "", discards_messages: bool = False) -> int:
        """Delete those of ``runs`` that are in ``state``, unless a run other than ``caller`` needs them.

        Return how many were deleted.
        """
        flows = self._flows()
        unneeded = (run for run in runs if flows.is_in(run, [state]) and not flows.needed_by(run, caller))
        return self._settled(sum(flows.delete(run, self, discards_messages) for run in unneeded))

    @command
    def delete_run(self, run: str, caller: str, discards_messages: bool = False) -> bool | str:
        """Like `forget_run`, but if a run other than ``caller`` needs the run, keep it and return that run's name."""
        flows = self._flows()
        dependent = flows.needed_by(run, caller) if run in flows.runs else ""
        return self._settled(dependent or flows.delete(run, self, discards_messages))

    @command
    def retain_runs(self, seconds: float | None) -> None:
        """Set how long finished runs are retained. None retains them until they are deleted."""
        self._flows().retain(seconds, self)
        self._settle(RUNS)

    def runs_expired(self) -> None:
        """Delete expired runs when the retention timer fires. Stored timers refer to this method by name."""
        self._flows().expire(self)
        self._settle(RUNS)

    @query
    def list_runs(self, prefix: str, states: Sequence[str], after: str, limit: int) -> dict[str, dict[str, Any]]:
        """Return the status of the first ``limit`` matching runs whose names sort after ``after``."""
        flows = self._places.get(RUNS)
        return flows.page(prefix, states, after, limit) if isinstance(flows, Workflows) else {}

    @query
    def count_runs(self, prefix: str) -> dict[str, int]:
        """Return how many runs are in each state."""
        flows = self._places.get(RUNS)
        return flows.counts(prefix) if isinstance(flows, Workflows) else {}

    @query
    def run_outcome(self, run: str) -> list[Any] | None:
        """Return a run's outcome if it has one, its last traceback, and its cancellation reason."""
        flows = self._places.get(RUNS)
        if not isinstance(flows, Workflows) or run not in flows.runs:
            return None
        return [flows.runs[run].outcome, flows.failures.get(run, (0, ""))[1], flows.runs[run].cancel]

    @query
    def cancelled_children(self, run: str) -> list[str]:
        """Return the children of a run whose cleanup is pending, and can finish before that of the run."""
        flows = self._places.get(RUNS)
        return flows.cancelled_children(run, self) if isinstance(flows, Workflows) else []

    @query
    def held_children(self, run: str) -> list[str]:
        """Return the children that were retried with a run, and wait for it to submit their current code."""
        flows = self._places.get(RUNS)
        return flows.held_children(run) if isinstance(flows, Workflows) else []

    @query
    def run_steps(self, name: str, start: int, limit: int, max_bytes: int) -> list[Any] | None:
        """Return a page of a run's steps for display. See `Run.step_page`."""
        flows = self._places.get(RUNS)
        if not isinstance(flows, Workflows) or name not in flows.runs:
            return None
        return flows.runs[name].step_page(start, limit, max_bytes)

    @query
    def tick_code(self, run: str) -> bytes | None:
        """Return the code that a schedule gives the run of a tick."""
        flows = self._places.get(RUNS)
        if not isinstance(flows, Schedules) or run not in flows.schedules:
            return None
        return Definition(*flows.schedules[run].definition).code_for(0)

    @query
    def run_modules(self, digest: str) -> bytes | None:
        """Return the stored source of a workflow's modules, looked up by its hash."""
        flows = self._places.get(RUNS)
        return flows.modules.get(digest) if isinstance(flows, Workflows) else None

    @command
    def send_to_run(self, run: str, message: bytes) -> bool:
        """Send a message to a run. Return False if the run does not exist or has finished."""
        return self._settled(self._flows().send(run, message, self))

    @command
    def forget_run(self, run: str, steps: int | None = None) -> bool:
        """Delete a run, or truncate its history to ``steps`` entries. Return False if it is running."""
        return self._settled(self._flows().forget(run, steps, self))

    @query
    def runs(self, prefix: str = "", limit: int = 1000, exact: bool = False) -> dict[str, dict[str, Any]]:
        """Return the status of the newest runs whose names start with ``prefix``, or equal it if ``exact``."""
        flows = self._places.get(RUNS)
        if not isinstance(flows, Workflows):
            return {}
        if exact:
            status = flows.inspect(prefix)
            return {} if status is None else {prefix: status}
        return {run: flows.status(run) for run in [run for run in flows.runs if run.startswith(prefix)][-limit:]}

    @query
    def run(self, name: str, start: int = 0) -> list[Any] | None:
        """Return a run's code, outcome, last error message, history length, and a page of its history.

        The page begins at entry ``start``.
        """
        flows = self._places.get(RUNS)
        if not isinstance(flows, Workflows) or name not in flows.runs:
            return None
        run = flows.runs[name]
        return [run.code, run.outcome, flows.status(name)["error"], len(run.steps), run.page(start)]

    # --- inspection ---------------------------------------------------------------------------------------------------

    @query
    def look(self, name: str) -> dict[str, Any] | None:
        """Return a summary of one lock, queue or other primitive, or None if it has no state."""
        place = self._places.get(name)
        return None if place is None else place.summary()

    @query
    def overview(self, prefix: str = "") -> dict[str, dict[str, Any]]:
        """Return a summary of each primitive whose name starts with ``prefix``."""
        return {name: place.summary() for name, place in self._matching(prefix)}

    @query
    def sealed_overview(self) -> dict[str, dict[str, Any]]:
        """Like `overview`, but pickle each leader's value separately."""
        overview = self.overview()
        for summary in overview.values():
            for holder in summary.get("holding", ()):
                holder["value"] = freeze_result(holder["value"])
        return overview

    def check(self) -> None:
        for name in [*self._places]:
            place = self._places[name]
            assert not place.is_idle, f"1: {name} has something to remember"
            place.check()
        if isinstance(flows := self._places.get(RUNS), Workflows):
            for run in flows.runs:
                RunTickets(flows, run, self).check()
        assert self._alarms.keys() <= {*self._places}, "4: only places have rests that end"
        assert self._tickets.keys() == self._ends.keys(), "2: each process has one call ordered"
        assert all(self._tickets.values()), "2: and a ticket"
        for tickets in self._tickets.values():
            for ticket, (name, _) in tickets.items():
                place = self._places[name]
                assert place.waits(ticket) or place.answer(ticket) is not None, f"2: {ticket} is at {name}"


Coordinator.__rayraft_sealed__ = dict.fromkeys(marked_methods(Coordinator), {PLAIN_SCALARS: False})  # type: ignore[attr-defined]  # noqa: RUF024
