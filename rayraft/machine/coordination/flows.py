"""The scheduling of workflow runs: assignment to workers, suspension and retries."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from heapq import heappop, merge
from itertools import islice
from math import inf
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

from msgspec import field
from msgspec.structs import asdict, astuple

from rayraft.machine.api.context import new_token, now
from rayraft.machine.coordination.holdings import NONCE
from rayraft.machine.coordination.indexes import SortedNames, TicketIndex, without_indexes
from rayraft.machine.coordination.places import process_of
from rayraft.machine.coordination.pools import DISPATCHER, ENVIRONMENT_LOST, SHARED_POOL, Pool, Pooling
from rayraft.machine.coordination.retries import WAKE_AT_ONCE
from rayraft.machine.coordination.runs import (
    BACKOFF,
    CANCELLED,
    DONE,
    FAILED,
    INTERNAL,
    LEFT,
    QUERY,
    RECORDED_CALLS,
    RESTING,
    WAITING,
    WORKING,
    Run,
    known_generation,
)
from rayraft.machine.coordination.wakeups import WakeupHeap

if TYPE_CHECKING:
    from rayraft.machine.coordination.coordinator import Coordinator

DEATHS: Final = 10  # consecutive worker crashes at one step before the run fails
FAR: Final = 9e8  # seconds; effectively forever
DRIFT: Final = 1.0  # seconds of clock drift tolerated before wake-up times are corrected
GENERATIONS: Final = 0, RECORDED_CALLS  # the values of `Run.generation`
FIRST_INDEX_FIELD: Final = Run.__struct_fields__.index("dependents")


class Scheduling(Pooling, dict=True):
    """The workflow runs of a coordinator, by name.

    1. A run is held by one ticket, queued for a pool worker, unclaimed (`LEFT`), suspended or finished. Only a run that
       is not served by a pool can be unclaimed.
    2. No worker waits while a run that it could take is queued or unclaimed.
    3. No ticket waits for a message that has already arrived.
    4. A worker gets only runs of its own pool, and only while that pool is open.
    5. A worker gets only runs whose replay rules it knows.
    """

    ahead: float = 0.0  # wall-clock time minus log time, as last reported by a caller
    asking: dict[str, tuple[str, bool]] = {}  # ticket -> (the run it awaits, whether it can execute the run)
    line: TicketIndex[tuple[str, int]] = {}  # type: ignore[assignment]  # queued run -> (pool, generation of rules)
    listeners: dict[str, tuple[str, str, str, bytes]] = {}  # tickets that wait for a message, with the receiving step
    runs: SortedNames[Run] = field(default_factory=SortedNames)
    taken: dict[str, str] = {}  # ticket -> run
    workers: TicketIndex[tuple[str, int]] = {}  # type: ignore[assignment]  # the same for idle workers, by ticket

    def __post_init__(self) -> None:
        """Build the indexes from the stored form, which `dump` restores."""
        super().__post_init__()
        line = {name: (self.pool_of(name), self.runs[name].generation) for name in self.line}
        workers: Any = {ticket: (key or SHARED_POOL, known_generation(ticket)) for ticket, key in self.workers.items()}
        self.line, self.workers = TicketIndex(tuple, line), TicketIndex(tuple, workers)
        self._executing = TicketIndex(str, self._executing_runs())
        self._wakeups = WakeupHeap(self.resting)
        turns = {name: turn for due, turn, name in sorted(self.deadlines) if self.resting.get(name) == due}
        for name, turn in turns.items():
            if (until := self._wakeup_time(name)) is not None:
                self._wakeups.add(name, until, turn)
        moved = {turn for _, turn, _ in self._wakeups}
        self.deadlines = sorted(each for each in self.deadlines if each[1] not in moved)

    def state(self, name: str) -> str:
        run = self.runs[name]
        if run.outcome is not None:
            return run.outcome[0]
        if run.ticket:
            return WORKING
        return RESTING if name in self.resting else WAITING if name in self.line else LEFT

    # --- submitting and claiming runs ---------------------------------------------------------------------------------

    def plan(
        self,
        name: str,
        code: bytes,
        keep: bool,
        delay: float,
        coord: Coordinator,
        pool: str = SHARED_POOL,
        retries: bool = True,
        revision: int = 0,
    ) -> bool:
        """Create a run, or replace the code of a run that is not executing. Return whether the run exists.

        Without ``code``, a run that was stopped by an edit resumes with its previous code. The ``pool`` changes
        together with the code. With ``keep`` and ``retries``, a failed run is retried.
        """
        run = self.runs.get(name)
        if run is None:
            if code:
                self.runs[name] = Run(code=code, kept=keep, since=now(), revision=revision)
                self._assign(name, pool)
                if delay:
                    self._suspend(name, self.ahead + now() + delay, False)
                else:
                    self._offer(name, coord)
            return bool(code)
        if keep and self.state(name) != DONE and (not run.kept or (code and not run.ticket)):
            self._move(name, pool, coord)
        if code and self.state(name) not in (WORKING, DONE) and code != run.code:
            run.replace_code(code, revision)
        elif not code and self.state(name) == FAILED and run.former and not run.again[1]:
            run.code, run.former = run.former, b""
            self._try_again(name, coord, told=False)
        run.kept = run.kept or keep
        if keep and retries and self._has_failed(name):
            self._try_again(name, coord, told=False)
        elif keep and self.state(name) == LEFT:
            self._offer(name, coord)
        return True

    def ask(self, ticket: str, name: str, works: bool, again: bool, coord: Coordinator) -> list[Any] | bool | None:
        """Request to execute a workflow run in the calling process.

        Return the `answer` if the caller is to execute it, None if it must wait, or False if the run is over. Runs
        served by a pool are left to its workers, which pass no ``name``. With ``again``, a failed run is retried.
        """
        if not name:
            return self.serve(ticket, SHARED_POOL, 0, coord)
        if again and name in self.runs and self._has_failed(name):
            self._try_again(name, coord, told=False)
        if name not in self.runs or self.runs[name].outcome is not None:
            return False
        if works and self.state(name) == LEFT and self.runs[name].can_execute(ticket):
            return self._give(ticket, name, coord)
        self.asking[ticket], self.runs[name].askers[ticket] = (name, works), None
        return None

    def _stop_asking(self, ticket: str) -> None:
        if (asked := self.asking.pop(ticket, None)) is not None:
            del self.runs[asked[0]].askers[ticket]

    def _dismiss(self, ticket: str, answer: Any, coord: Coordinator) -> None:
        """Answer a ticket that waits for a run, without granting the run."""
        self._stop_asking(ticket)
        coord.tell(ticket, answer)
        coord.end(ticket)

    def serve(self, ticket: str, key: str, generation: int, coord: Coordinator) -> list[Any] | bool | None:
        """Assign a pool's next workflow run to a worker.

        Return the `answer`, None if the worker must wait, or False if the pool was closed.
        """
        if key != SHARED_POOL and not self.is_current(key, generation):
            return False
        if key != SHARED_POOL:
            self.pools[key].is_paused = False  # a client has reopened it while it was being paused
        known = known_generation(ticket)
        if (name := self.line.oldest([(key, each) for each in GENERATIONS if each <= known])) is not None:
            return self._give(ticket, name, coord)
        self.workers[ticket] = key, known
        return None

    def adopt(self, ticket: str, former: str, coord: Coordinator) -> list[Any] | bool:
        """Transfer an assigned but unstarted workflow run from the request ``former`` to the request ``ticket``.

        Return False if ``former`` holds no such run.
        """
        if former not in self.taken or not self.runs[self.taken[former]].can_execute(ticket):
            return False
        name = self._take_back(former, coord)
        self.runs[name].begun -= 1
        return self._give(ticket, name, coord)

    def _offer(self, name: str, coord: Coordinator) -> None:
        """Hand an unassigned run to a waiting worker, or queue it."""
        run = self.runs[name]
        run.since = now()
        if run.kept:
            ticket = self.workers.oldest([(self.pool_of(name), each) for each in GENERATIONS if each >= run.generation])
        else:
            ticket = next((each for each in run.askers if self.asking[each][1] and run.can_execute(each)), None)
        if ticket is not None:
            self.workers.pop(ticket, None)
            self._stop_asking(ticket)
            coord.tell(ticket, self._give(ticket, name, coord))
        elif run.kept:
            self.line[name] = self.pool_of(name), run.generation
            if name in self.assigned:
                self.pools[self.assigned[name]].line[name] = None

    def _leave_line(self, name: str) -> None:
        self.line.pop(name, None)
        if name in self.assigned:
            self.pools[self.assigned[name]].line.pop(name, None)

    def _give(self, ticket: str, name: str, coord: Coordinator) -> list[Any]:
        self._leave_line(name)
        run = self.runs[name]
        if not run.token:  # an empty history does not prove that the run has had no effect
            run.generation = known_generation(ticket)
        run.ticket, run.token, run.since, run.begun = ticket, new_token(), now(), run.begun + 1
        self.taken[ticket] = name
        if run.kept:
            self._executing[name] = self.pool_of(name)
        self.limits[ticket] = DEATHS
        coord.begin(ticket, None)
        return self.answer(ticket) or []

    # --- worker pools -------------------------------------------------------------------------------------------------

    def open_pool(self, key: str, replaces: Sequence[str], coord: Coordinator) -> int:
        """Open a worker pool and return its generation number.

        The pool takes over the workflow runs of ``replaces``, and reclaims the runs that were started in it.
        """
        generation = self._open(key)
        for name in [*self.displaced.groups.get(key, ())]:
            self._move(name, key, coord)
        if lost := {*replaces} - {key}:
            for name in [name for name in self._unfinished() if self.pool_of(name) in lost]:
                origin = self.displaced.get(name, self.pool_of(name))
                self._move(name, key, coord)
                self.displaced[name] = origin
        return generation

    def close_pool(self, key: str, generation: int, idle_s: float, if_empty: bool, coord: Coordinator) -> bool:
        """Close a worker pool that has no work due within ``idle_s`` seconds. Return whether its workers may exit.

        With ``if_empty``, a pool stays open while it has any run, and the dispatcher's pool while any other pool
        exists.
        """
        if not self.is_current(key, generation):
            return True
        pool = self.pools[key]
        in_use = len(self.pools) > 1 if key == DISPATCHER else pool.size > 0
        # A run that idle workers have left queued needs newer ones, which the dispatcher starts once these exit.
        has_work = any(not self.runs[name].generation or now() - self.runs[name].since <= idle_s for name in pool.line)
        if has_work or (if_empty and in_use) or now() - pool.last_active < idle_s or key in self._executing.groups:
            return False
        horizon = now() + idle_s
        if pool.size and any(self.pool_of(name) == key and self._deadline(name) < horizon for name in self.resting):
            return False
        for ticket in [*self._idle_workers(key)]:
            del self.workers[ticket]
            coord.tell(ticket, False)
            coord.end(ticket)
        pool.generation = 0
        self._discard_if_unused(key)
        return True

    def fail_pool(self, key: str, data: bytes, error: str, coord: Coordinator) -> int:
        """Fail the runs that wait in a pool whose workers cannot start. Return how many there were."""
        names = [*self.pools[key].line] if key in self.pools and not self.has_workers(key) else []
        for name in names:
            self._leave_line(name)
            self.failures[name], self.aside[name] = (1, error, "", now()), None
            self.runs[name].since, self.runs[name].again = now(), ((), True)
            self._conclude(name, FAILED, data, coord)
        return len(names)

    def pause_pool(self, key: str, coord: Coordinator) -> None:
        """Pause a pool whose environment is lost. The callers that wait for its runs ask again, and so learn of it."""
        if key not in self.pools or self.has_workers(key):
            return
        self.pools[key].is_paused = True
        for ticket, (name, _) in [*self.asking.items()]:
            if self.pool_of(name) == key and self.shown_state(name) != CANCELLED:  # else they await its cleanup
                self._dismiss(ticket, False, coord)

    def _move(self, name: str, key: str, coord: Coordinator) -> None:
        """Assign a run to another pool. Its current worker keeps it until it suspends or fails."""
        is_queued = name in self.line and key != self.pool_of(name)
        if is_queued:
            self._leave_line(name)
        self._assign(name, key)
        if self.runs[name].ticket:
            self._executing[name] = key
        if is_queued:
            self._offer(name, coord)

    def _unfinished(self) -> list[str]:
        """Return the runs that may need a worker again, including failed and canceled ones, which can be retried."""
        return [name for name, run in self.runs.items() if run.kept and self.state(name) != DONE]

    def _idle_workers(self, key: str) -> Iterator[str]:
        groups = [self.workers.groups[key, each].items() for each in GENERATIONS if (key, each) in self.workers.groups]
        return (ticket for ticket, _ in merge(*groups, key=itemgetter(1)))

    def _lacks_capable_worker(self, name: str) -> bool:
        """Return whether a run is ready, but the workers that wait for it do not know its replay rules."""
        if name in self.line:
            return any(self._idle_workers(self.pool_of(name)))
        return self.state(name) == LEFT and any(self.asking[each][1] for each in self.runs[name].askers)

    def _executing_runs(self) -> dict[str, str]:
        return {name: self.pool_of(name) for name in self.taken.values() if self.runs[name].kept}

    def has_workers(self, key: str) -> bool:
        return key in self._executing.groups or any((key, each) in self.workers.groups for each in GENERATIONS)

    def pool_summaries(self) -> dict[str, dict[str, int]]:
        """Return each pool's generation, and how many runs, queued runs, running runs and idle workers it has."""
        working, idle = Counter(self._executing.values()), Counter(key for key, _ in self.workers.values())
        return {
            key: {
                "generation": pool.generation,
                "runs": pool.size,
                "waiting": len(pool.line),
                "working": working[key],
                "idle": idle[key],
                **({"paused": True} if pool.is_paused else {}),
            }
            for key, pool in self.pools.items()
        }

    # --- executing runs -----------------------------------------------------------------------------------------------

    def record(self, ticket: str, key: str, call: str, mark: bytes, well: bool, data: bytes) -> bool:
        """Record a workflow step's outcome. Return False if the calling worker no longer holds the run."""
        if ticket not in self.taken:
            return False
        name = self.taken[ticket]
        run = self.runs[name]
        # Neither is progress: a retry that kills each worker must still reach `DEATHS`, and a replay may yet mismatch.
        if key.startswith(BACKOFF) or key == NONCE:
            run.store_backoff(key, (call, mark, well, data, now()))
            return True
        run.since, run.begun = now(), 1
        if not key.startswith(QUERY):  # new code may send a query before its replay is known to match
            run.former = b""
        if key not in run.steps:
            run.steps[key] = call, mark, well, data, run.since
            run.internal += key.startswith(INTERNAL)
            run.size += len(data)
            run.replies.pop(key, None)
            run.again = (), True
        self.failures.pop(name, None)
        return True

    def read(self, ticket: str, own: str, key: str, call: str, mark: bytes) -> list[bytes] | bool | None:
        """Deliver the next message to the workflow run held by ``own``. Return it in a list, or None to wait."""
        if own not in self.taken:
            return False
        run = self.runs[self.taken[own]]
        if key not in run.steps and not run.mail:
            self.listeners[ticket], run.receivers[ticket] = (own, key, call, mark), None
            return None
        if key not in run.steps:
            self.record(own, key, call, mark, True, run.next_message())
        return [run.steps[key][3]]

    def _stop_listening(self, ticket: str) -> tuple[str, str, str, bytes]:
        listener = self.listeners.pop(ticket)
        del self.runs[self.taken[listener[0]]].receivers[ticket]
        return listener

    def pause(self, ticket: str, until: float | None, listens: bool, coord: Coordinator) -> bool:
        """Suspend a workflow run until a wall-clock time or a message. Return False if the caller has lost the run."""
        if ticket not in self.taken:
            return False
        name = self._take_back(ticket, coord)
        self.failures.pop(name, None)
        self.runs[name].begun = 0  # no step is in flight
        self.runs[name].again = (), True
        if listens and self.runs[name].mail:
            self._offer(name, coord)
        else:
            self._suspend(name, until, listens)
        return True

    def _suspend(self, name: str, until: float | None, listens: bool) -> None:
        run = self.runs[name]
        run.since, run.until, run.listens = now(), until, listens
        if until is None:
            self._rest(name, FAR)
        else:
            self.rests += 1
            self._wakeups.add(name, until, self.rests)

    def _take_back(self, ticket: str, coord: Coordinator) -> str:
        name = self.taken.pop(ticket)
        self._executing.pop(name, None)
        self.limits.pop(ticket, None)
        run = self.runs[name]
        run.ticket, run.doing, run.waits, run.since = "", [], (), now()
        if name in self.assigned:
            self.pools[self.assigned[name]].last_active = now()
        for listener in [*run.receivers]:
            del self.listeners[listener], run.receivers[listener]
            coord.tell(listener, False)
            coord.end(listener)
        coord.end(ticket)
        return name

    def end(
        self, ticket: str, well: bool, data: bytes, error: str, again: tuple[Sequence[str], bool], coord: Coordinator
    ) -> bool:
        """Record a run's outcome. ``again`` lists the steps to repeat if a failed run is retried.

        For a run that has succeeded, it lists the messages that a `receive` call got, but the workflow never saw.
        """
        if ticket not in self.taken:
            return False
        if not well:
            self.limits[ticket] = 1
            self._set_back(self.taken[ticket], ticket, error)
        name = self._take_back(ticket, coord)
        run = self.runs[name]
        run.again = again
        if well:
            self.failures.pop(name, None)
            run.mail, run.again = run.unread_mail(again[0]), ((), True)
            run.consume_inputs(name)
            run.steps, run.internal, run.size, run.attempts = {}, 0, 0, {}
            run.code, run.former, run.modules = b"", b"", ()
            self._assign(name, SHARED_POOL)
        self._conclude(name, DONE if well else FAILED, data, coord)
        return True

    def _conclude(self, name: str, state: str, outcome: bytes, coord: Coordinator) -> None:
        self.runs[name].outcome = state, outcome
        self.runs[name].unread = len(self.runs[name].unread_mail())
        for ticket in [*self.runs[name].askers]:
            self._dismiss(ticket, False, coord)

    def leave(self, ticket: str, coord: Coordinator, error: str | None = None, *, begun: bool = True) -> None:
        self.workers.pop(ticket, None)
        self._stop_asking(ticket)
        if ticket in self.listeners:
            self._stop_listening(ticket)
        name = self.taken.get(ticket)
        if name is None:
            coord.end(ticket)
            return
        at_once = error is None or self._set_back(name, ticket, error)
        self._take_back(ticket, coord)
        run = self.runs[name]
        run.begun, run.until, run.listens = run.begun - (not begun), None, False
        if at_once:
            self._offer(name, coord)
        elif name in self.aside:
            self._conclude(name, FAILED, b"", coord)

    def wake(self, coord: Coordinator) -> None:
        for name in self._rested():
            self._offer(name, coord)

    def set_clock(self, clock: float) -> None:
        """Correct the wake-up times of suspended runs, because log time pauses while all nodes are down."""
        if abs(clock - now() - self.ahead) > DRIFT:
            self.ahead = clock - now()
        if len(self.deadlines) > 2 * len(self.resting):
            valid = [each for each in sorted(self.deadlines, reverse=True) if self.resting.get(each[2]) == each[0]]
            self.deadlines = sorted({each[2]: each for each in valid}.values())

    def _wakeup_time(self, name: str) -> float | None:
        """Return the time at which a suspended run resumes, if it follows the callers' clocks."""
        return self.runs[name].until

    def _deadline(self, name: str) -> float:
        """Return the log time at which a suspended run resumes."""
        run, due = self.runs[name], self.resting[name]
        if due != inf or run.until is None:
            return due
        return run.since + min(FAR, max(0.0, run.until - self.ahead - run.since))

    def _earliest(self) -> tuple[float, int, str] | None:
        entries = [] if super().next_deadline is None else [self.deadlines[0]]
        if (wakeup := self._wakeups.first()) is not None:
            entries.append((self._deadline(wakeup[2]), *wakeup[1:]))
        return min(entries, default=None)

    @property
    def next_deadline(self) -> float | None:
        return None if (entry := self._earliest()) is None else entry[0]

    def _rested(self) -> Iterator[str]:
        for _ in range(WAKE_AT_ONCE):
            if (entry := self._earliest()) is None or entry[0] > now():
                return
            if self.resting.pop(entry[2]) != inf:
                heappop(self.deadlines)
            yield entry[2]

    # --- user operations ----------------------------------------------------------------------------------------------

    def send(self, name: str, message: bytes, coord: Coordinator) -> bool:
        """Deliver a message to a run. Return False if the run does not exist or has finished."""
        run = self.runs.get(name)
        if run is None or run.outcome is not None:
            return False
        run.mail.append(message)
        listener = next(iter(run.receivers), None)
        if listener is not None:
            coord.tell(listener, self.read(listener, *self._stop_listening(listener)))
            coord.end(listener)
        elif run.listens and name in self.resting:
            del self.resting[name]
            self._offer(name, coord)
        return True

    def _has_failed(self, name: str) -> bool:
        return name in self.aside or (name in self.resting and name in self.failures)

    def _try_again(self, name: str, coord: Coordinator, *, told: bool) -> None:
        run = self.runs[name]
        again, always = run.again
        if told and run.mismatch:  # the code may have been restored since, so the next replay decides
            run.again = run.mismatch, True
        elif always or told:
            dropped = {*again}
            run.keep_steps({key: step for key, step in run.steps.items() if key not in dropped})
            run.again = (), True
        run.outcome = None
        self._clear(name)
        self._offer(name, coord)

    def retry(self, names: Sequence[Any], items: str | None, coord: Coordinator) -> int:
        """Retry failed or canceled runs. Without ``names``, retry all failed runs."""
        names = [name for name in names if name in self.runs] if names else self._failed()
        found = [name for name in names if self._has_failed(name) or self.state(name) == CANCELLED]
        for name in found:
            if self._has_failed(name) or self.state(name) == CANCELLED:  # not retried with its parent meanwhile
                self._try_again(name, coord, told=True)
        return len(found)

    def drop(self, name: Any, coord: Coordinator) -> bool:
        """Cancel a run, even a failed one, and notify its worker."""
        run = self.runs.get(name)
        if run is None or self.state(name) in (DONE, CANCELLED):
            return False
        if run.ticket:
            coord.tell(run.ticket, None)
            self._take_back(run.ticket, coord)
        self._leave_line(name)
        self._clear(name)
        self._conclude(name, CANCELLED, b"", coord)
        return True

    def forget(self, name: str, steps: int | None, coord: Coordinator) -> bool:
        """Delete a run, or truncate its history to ``steps``. Return False if it is running, or is done and
        truncated.
        """
        run = self.runs.get(name)
        if run is None or run.ticket or (steps is not None and self.state(name) == DONE):
            return False
        if steps is not None:
            run.keep_steps(dict(islice(run.steps.items(), steps)))
            run.again = (), True
            return True
        self.drop(name, coord)
        self._assign(name, SHARED_POOL)
        del self.runs[name]
        return True

    def status(self, name: str) -> dict[str, Any]:
        """Return the user-facing status of a run."""
        run = self.runs[name]
        times, error, process, _ = self.failures.get(name, (0, "", "", 0.0))
        return {
            "state": self.shown_state(name),
            "since": run.since + self.ahead,  # wall-clock time
            "ahead": self.ahead,
            "steps": len(run.steps) - run.internal,
            "last": run.first_call(reversed(run.steps)),
            "doing": run.doing,
            "failed_at": run.first_call(run.again[0] if run.outcome else ()),
            "process": process_of(run.ticket) if run.ticket else process,
            "failures": times,
            "error": error,
            "until": run.until if name in self.resting else None,
            "unread_messages": run.unread_messages,
            "returnable_jobs": len(run.jobs),
            "kept": run.kept,
            "environment": self.pool_of(name),
            "environment_replaced": name in self.displaced,
            **({"paused": ENVIRONMENT_LOST} if run.outcome is None and self.is_in_paused_pool(name) else {}),
        }

    @property
    def is_idle(self) -> bool:
        return not (self.runs or self.workers or self.pools)

    def waits(self, ticket: str) -> bool:
        return ticket in self.workers or ticket in self.asking or ticket in self.listeners

    def answer(self, ticket: str) -> list[Any] | None:
        """Return a worker's assignment: the run's name, its fencing token, and the attempt count of its next step."""
        name = self.taken.get(ticket)
        return None if name is None else [name, self.runs[name].token, self.runs[name].begun]

    def shown_state(self, name: str) -> str:
        """Return a workflow run's state as it is reported to users."""
        return self.state(name)

    def counts(self, prefix: str) -> dict[str, int]:
        """Return how many runs whose names start with ``prefix`` are in each state."""
        return dict(Counter(self.shown_state(name) for name in self.runs if name.startswith(prefix)))

    def summary(self) -> dict[str, Any]:
        kept = len(self._unfinished())
        workers = [process_of(ticket) for ticket in self.taken]
        return {**self.counts(""), "kept": kept, "workers": workers}

    def dump(self) -> tuple[Any, ...]:
        resting = {name: self._deadline(name) for name in self.resting}
        stored = {
            "runs": {name: run.dump() for name, run in self.runs.items()},
            "pools": {key: without_indexes(astuple(pool)) for key, pool in self.pools.items()},
            "line": dict.fromkeys(self.line),
            "workers": {ticket: key or None for ticket, (key, _) in self.workers.items()},
            "resting": resting,
            "deadlines": sorted([*self.deadlines, *((resting[name], turn, name) for _, turn, name in self._wakeups)]),
        }
        return without_indexes((asdict(self) | stored).values())

    @classmethod
    def load(cls, values: tuple[Any, ...]) -> Scheduling:
        fields = dict(zip(cls.__struct_fields__, values, strict=False))
        lacks_indexes = any(len(run) <= FIRST_INDEX_FIELD for run in fields["runs"].values())
        fields["runs"] = SortedNames({name: Run(*run) for name, run in fields["runs"].items()})
        fields["resting"] = dict(fields.get("resting", ()))  # the wake-up heap changes it
        made = cls(**fields)
        made.pools = {key: Pool(*pool) for key, pool in made.pools.items()}  # type: ignore[misc]
        if lacks_indexes:
            made.rebuild_indexes()
        return made

    def rebuild_indexes(self) -> None:
        """Fill the derived fields of runs that an earlier version has stored."""
        for ticket, (name, _) in self.asking.items():
            self.runs[name].askers[ticket] = None
        for ticket, (own, *_) in self.listeners.items():
            self.runs[self.taken[own]].receivers[ticket] = None
        for run in self.runs.values():
            run.size = sum(len(step[3]) for step in run.steps.values())

    def check(self) -> None:
        super().check()
        assert self.taken == {run.ticket: name for name, run in self.runs.items() if run.ticket}, "1: one ticket"
        for name, run in self.runs.items():
            places = [bool(run.ticket), name in self.line, name in self.resting, run.outcome is not None]
            assert sum(places) == (self.state(name) != LEFT), f"1: {name} is {self.state(name)}, and nothing else"
            assert (name in self.aside) == (self.state(name) == FAILED), "1: what has failed can be tried again"
            assert not (run.kept and self.state(name) == LEFT), "1: what Ray keeps workers for waits for them"
            assert run.internal == sum(key.startswith(INTERNAL) for key in run.steps)
            assert run.size == sum(len(step[3]) for step in run.steps.values())
            assert not (run.listens and run.mail and name in self.resting), "3: nor rests until it comes"
            assert not run.ticket or run.can_execute(run.ticket), "5: its worker knows its rules"
        queued: dict[str, list[str]] = {}
        for name, group in self.line.items():
            assert group == (self.pool_of(name), self.runs[name].generation), "4, 5: it waits for the right workers"
            queued.setdefault(self.pool_of(name), []).append(name)
        for name in {group: name for name, group in self.line.items()}.values():  # one run represents its group
            idle = self._idle_workers(self.pool_of(name))
            assert not any(map(self.runs[name].can_execute, idle)), "2: a worker takes what waits"
        assert self.assigned.keys() <= {*self._unfinished()}, "4: only unfinished runs are in a pool"
        assert all(self.generation_of(key) for key, _ in self.workers.values() if key), "4: no workers in a closed pool"
        assert self._executing == self._executing_runs(), "4: each pool knows its executing runs"
        self._wakeups.check()
        assert all((due == inf) == (self._wakeup_time(name) is not None) for name, due in self.resting.items())
        for key, pool in self.pools.items():
            assert [*pool.line] == queued.get(key, []), "4: it has its own line"
        asking = {ticket: name for name, run in self.runs.items() for ticket in run.askers}
        assert asking == {ticket: name for ticket, (name, _) in self.asking.items()}, "2: each run knows its askers"
        listening = {ticket: run.ticket for run in self.runs.values() for ticket in run.receivers}
        assert listening == {ticket: own for ticket, (own, *_) in self.listeners.items()}, "3: and its receivers"
        for own, *_ in self.listeners.values():
            assert not self.runs[self.taken[own]].mail, "3: nobody waits for a message that is there"
        for ticket, (name, works) in self.asking.items():
            assert self.runs[name].outcome is None, "2: nobody waits for what is over"
            can_execute = works and self.runs[name].can_execute(ticket)
            assert not can_execute or self.state(name) != LEFT, "2: who asks for a run works on it"
