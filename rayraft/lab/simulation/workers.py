"""Simulated processes that use locks, queues, watches and workflows, and that crash, pause or get isolated."""

from dataclasses import dataclass
from functools import partial
from typing import Any

from rayraft.lab.simulation.checks.model import ShadowMachineModel
from rayraft.lab.simulation.clients import SessionClient
from rayraft.lab.simulation.machines import MAX_RETAINED_WATCH_EVENTS
from rayraft.lab.simulation.network import links_between
from rayraft.lab.simulation.node import RequestKind
from rayraft.lab.simulation.plan import HEARTBEAT_TIMEOUT, Feature, random_stream
from rayraft.lab.simulation.world import World
from rayraft.machine.api.change_feed import (
    POLL_FROM_CURRENT_POSITION,
    Poll,
    PollResponse,
    decode_poll_response,
    decode_value,
    encode,
)
from rayraft.machine.calls import Raised, encode_call
from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.coordination.runs import RUNS
from rayraft.machine.wire.requests import Status

LOCK_NAMES = ("lock/north", "lock/south")
SEMAPHORE_NAME = "semaphore/gpus"
SEMAPHORE_SIZES = (2, 1)  # the sizes that the semaphore is resized between
QUEUE_NAME = "queue/jobs"
BLOCKING_METHODS = ("acquire", "take", "join_run")
LOCK_TTL_SECONDS = 1.5
EXIT_NOTIFICATION_INTERVAL = 1.0
STEPS_PER_RUN, MAX_UNFINISHED_RUNS = 3, 3  # steps per run, and the maximum number of unfinished runs


@dataclass(slots=True)
class ResourceClaim:
    """A worker's request for, or hold on, a lock, semaphore, job or workflow run. It may expire at ``valid_until``."""

    ticket: str
    name: str = ""  # the name of the lock, semaphore or queue
    fencing_token: int = 0
    job: Any = None
    valid_until: float = float("inf")
    workflow_run: str = ""


class WorkerInvariants:
    """Tracks all workers and checks the invariants among them.

    1. Mutual exclusion: no two live processes consider themselves holders of the same lock at the same time. Liveness
       is never known for certain, because leaders only see which processes poll.
    2. Increasing tokens: each lock holder gets a higher fencing token than all previous holders.
    3. Single acknowledgment: a job is completed once, even if it is enqueued twice. No job is lost, or completed before
       it was enqueued.
    4. Complete watch: a watch receives every event in log order, or is notified that it missed some.
    5. Eventual release: at the end, nothing is blocked by a process that has exited or has stopped waiting.
    6. Semaphore limit: a resized semaphore never has more holders than its largest size.
    7. Stable step result: a run has one worker, and a step's acknowledged result never changes.
    8. Eventual completion: at the end, every run that was started for the workers has finished.
    """

    def __init__(self, world: World) -> None:
        """Take over the jobs and runs of the group's earlier launches, whose workers have all exited."""
        shadow = world.invariants.model
        assert isinstance(shadow, ShadowMachineModel)
        self.world, self._machine, self._events = world, shadow.machine, shadow.emitted_events
        self.launch = world.plan.seed >> 32  # keeps the names of processes and runs apart
        # Decides when nodes are notified of worker exits.
        self._notification_rng = random_stream(world.plan.seed, "luck")
        self.workers: list[Worker] = []
        self.enqueued_jobs = set(self._queued_jobs())  # jobs that were definitely enqueued
        self.possibly_enqueued_jobs = dict.fromkeys(self._queued_jobs())  # jobs that may have been enqueued
        self.completed_jobs: set[Any] = set()
        self.jobs_reported_done: set[Any] = set()  # jobs that are done, or will be once the command arrives
        self.workflow_run_count = 0  # the number of run names issued
        self.step_results_by_run: dict[str, dict[str, bytes]] = {}  # acknowledged step results, by run
        self._highest_fencing_tokens: dict[str, int] = {}
        self._notify_leaders_of_exits()

    @property
    def _coordinator(self) -> Coordinator:
        coordinator: Coordinator = self._machine._object  # an upgrade replaces it
        return coordinator

    def _queued_jobs(self) -> list[Any]:
        jobs: Any = self._coordinator._places.get(QUEUE_NAME)
        return [value for value, _ in jobs.jobs.values()] if jobs is not None else []

    def on_acquired(self, worker: Worker, claim: ResourceClaim) -> None:
        self.world.trace.coverage.on_use(Feature.COORDINATION)
        claims = [
            (other, held)
            for other in self.workers
            for held in other.held_claims.values()
            if other.considers_claim_valid(held)
        ]
        believers = [
            other for other, held in claims if (held.name, held.workflow_run) == (claim.name, claim.workflow_run)
        ]
        if (claim.name in LOCK_NAMES or claim.workflow_run) and len(believers) > 1:
            names = " and ".join(other.name for other in believers)
            raise self.world.fail(
                "mutual exclusion", f"{names} hold {claim.workflow_run or claim.name} at the same time"
            )
        if claim.name == SEMAPHORE_NAME and (users := len(believers)) > max(SEMAPHORE_SIZES):
            raise self.world.fail("semaphore limit", f"{worker.name} is one of {users} holders of {SEMAPHORE_NAME}")
        if claim.name in LOCK_NAMES:
            if (
                claim.fencing_token <= self._highest_fencing_tokens.get(claim.name, 0)
                and claim.fencing_token not in worker.fencing_tokens
            ):
                raise self.world.fail(
                    "increasing tokens", f"{worker.name} acquired {claim.name} with old token {claim.fencing_token}"
                )
            self._highest_fencing_tokens[claim.name] = max(
                claim.fencing_token, self._highest_fencing_tokens.get(claim.name, 0)
            )
            worker.fencing_tokens.add(claim.fencing_token)
        if claim.job is not None and (claim.job in self.completed_jobs or claim.job not in self.possibly_enqueued_jobs):
            raise self.world.fail(
                "single acknowledgment", f"{worker.name} received job {claim.job}, which is done or was never enqueued"
            )

    def on_job_done(self, worker: Worker, job: Any) -> None:
        if job in self.completed_jobs:
            raise self.world.fail("single acknowledgment", f"{worker.name} completed job {job}, which was already done")
        self.completed_jobs.add(job)
        self.world.trace.event_counts["jobs done"] += 1

    def completed_steps(self, run: str) -> int:
        """Return how many steps of a workflow run are complete, after checking that no acknowledged result changed."""
        _, outcome, _, count, steps = self._coordinator.run(run) or (b"", None, "", 0, [])
        stored = {key: step[3] for key, step in steps}
        if outcome is None and not self.step_results_by_run.get(run, {}).items() <= stored.items():
            raise self.world.fail(
                "stable step result", f"{run} stores {stored}, but {self.step_results_by_run[run]} was acknowledged"
            )
        return int(count)

    def on_step_recorded(self, run: str, key: str, result: bytes) -> None:
        if self.step_results_by_run.setdefault(run, {}).setdefault(key, result) != result:
            raise self.world.fail("stable step result", f"step {key} of {run} was acknowledged to two workers")
        self.world.trace.event_counts["steps done"] += 1

    @property
    def unfinished_runs(self) -> dict[str, str]:
        """The state of each unfinished workflow run, by run name."""
        runs = self._coordinator.runs()
        return {run: told["state"] for run, told in runs.items() if told["state"] not in ("done", "failed")}

    def on_poll_response(self, watcher: str, poll: Poll, response: PollResponse) -> None:
        """Check that a watch response contains every event in order, or correctly reports that some were missed."""
        missed = poll.after != POLL_FROM_CURRENT_POSITION and response.state is not None
        self.world.trace.event_counts["events missed"] += missed
        if missed and response.position - poll.after <= MAX_RETAINED_WATCH_EVENTS:
            raise self.world.fail(
                "complete watch", f"{watcher} was wrongly reported to have missed event {poll.after + 1}"
            )
        if response.state is None and response.events != self._events[poll.after : response.position]:
            raise self.world.fail("complete watch", f"{watcher} received {response} after position {poll.after}")

    def on_worker_exit(self, name: str) -> None:
        """Notify most nodes of this process's exit after a short delay, as a closed connection would."""
        for node in self.world.nodes.values():
            if self._notification_rng.random() < 0.6:
                self.world.scheduler.after(
                    self._notification_rng.uniform(0.0, 0.05), partial(node.report_process_exits, [name])
                )

    def _notify_leaders_of_exits(self) -> None:
        """Periodically report exited worker processes to the leaders, in case the first notification was missed."""
        if self.world.is_stopped:
            return
        running = {worker.name for worker in self.workers}
        for node in self.world.nodes.values():
            if node.is_leader and node.replica is not None:
                node.report_process_exits([name for name in node.replica.awaited_processes if name not in running])
                self.world.trace.event_counts["workers declared dead"] += node.declare_silent_clients_dead()
        self.world.scheduler.after(EXIT_NOTIFICATION_INTERVAL, self._notify_leaders_of_exits)

    def is_queued(self, ticket: str) -> bool:
        """Return whether the request with ID ``ticket`` is still waiting for a lock, job or other resource.

        If it is not, its worker will be notified of the outcome.
        """
        name = self._coordinator._where(ticket)
        return bool(name) and self._coordinator._places[name].waits(ticket)

    @property
    def idle(self) -> bool:
        """Whether no worker holds or awaits a lock or job, and all workflow runs have finished."""
        return not self._coordinator._tickets and not self.unfinished_runs

    def check_final_state(self) -> None:
        """Check that no job was lost: each one is either done or still queued."""
        self._coordinator.check()
        queued = set(self._queued_jobs())
        if lost := self.enqueued_jobs - self.jobs_reported_done - queued:
            raise self.world.fail("single acknowledgment", f"jobs {lost} were lost")
        if again := self.completed_jobs & queued:
            raise self.world.fail("single acknowledgment", f"jobs {again} are done but still queued")


@dataclass(slots=True)
class Command:
    """An in-flight Coordinator command, and the claim on a lock, job or workflow run that it acts on."""

    method: str
    args: tuple[Any, ...]
    claim: ResourceClaim
    completed_job: ResourceClaim | None  # the claim on a job that the same command completes


class Worker(SessionClient[Command]):
    """A simulated client process that uses locks, job queues and workflows. It restarts after each crash."""

    def __init__(self, world: World, referee: WorkerInvariants) -> None:
        super().__init__(world, len(world.clients) + 1)
        self._invariants, self._incarnation = referee, 0
        self._worker_rng = random_stream(world.plan.seed, f"worker {-self.id}")
        self._max_clock_rate = max(world.plan.clock_rates[1], 1.1)  # the fastest possible clock rate
        self._paused_until = self._isolated_until = 0.0
        self.fencing_tokens: set[int] = set()
        referee.workers.append(self)
        self._start_process()
        self._act_and_reschedule()
        self._start_long_polls()

    def _start_process(self) -> None:
        self._incarnation += 1
        self.name = f"machine {self._invariants.launch}/{-self.id}/{self._incarnation}"
        self._ticket_counter = 0
        self.lease_until = float("inf")  # the process cannot be declared dead before this time
        self.held_claims: dict[str, ResourceClaim] = {}
        self._waiting_claims: dict[str, ResourceClaim] = {}
        self._own_events_position = (
            "",
            POLL_FROM_CURRENT_POSITION,
        )  # the position in the events addressed to this process
        self._all_events_position = ("", POLL_FROM_CURRENT_POSITION)  # the position in the stream of all events

    @property
    def idle(self) -> bool:
        return (
            super().idle and not self.held_claims and not self._waiting_claims and not self._invariants.unfinished_runs
        )

    # --- actions ------------------------------------------------------------------------------------------------------

    @property
    def _has_lost_its_group(self) -> bool:
        return self.world.is_stopped or bool(self.world.invariants.model.archive.fenced)

    def _act_and_reschedule(self) -> None:
        if self._has_lost_its_group:
            return
        plan, dice, now = self.world.plan, self._worker_rng, self.world.now
        if now >= self._paused_until and len(self._pending_requests) < plan.max_requests_in_flight and self._session:
            self._take_random_action()
        if not self.stopped:
            if dice.random() < 0.02:
                self._crash()
            elif dice.random() < 0.03:
                self._paused_until = now + dice.uniform(0.1, 3.0)
            elif self.held_claims and now >= self._isolated_until and dice.random() < 0.1:
                self._isolate(dice.uniform(0.5, 2.0) * HEARTBEAT_TIMEOUT)
        # Even when it is stopped and idle, because a late request of a crashed worker can still begin a run.
        self.world.scheduler.after(dice.expovariate(1 / plan.think_time), self._act_and_reschedule)

    def _take_random_action(self) -> None:
        dice = self._worker_rng
        if self.held_claims and (self.stopped or dice.random() < 0.5):
            ticket = dice.choice([*self.held_claims])
            if self.held_claims[ticket].workflow_run:
                self._advance_workflow_run(ticket)
                return
            claim = self.held_claims.pop(ticket)
            finishes = claim.job is not None and dice.random() < 0.7
            if finishes:
                self._invariants.jobs_reported_done.add(claim.job)
            if finishes and not self.stopped and dice.random() < 0.5:
                self._take_job(dice.random() < 0.5, ended=claim)
            elif claim.job is not None and not finishes and dice.random() < 0.5:
                self._send_command("fail", claim, ticket, "it broke")
            else:
                self._send_command("finish" if finishes else "leave", claim, ticket)
        elif self.stopped:
            for ticket in [ticket for ticket in self._waiting_claims if self._invariants.is_queued(ticket)][:1]:
                self._send_command("leave", self._waiting_claims.pop(ticket), ticket)
            if (
                not self._waiting_claims
                and self._own_events_position[1] != POLL_FROM_CURRENT_POSITION
                and "waiting" in self._invariants.unfinished_runs.values()
            ):
                self._request_workflow_run()
        elif self._waiting_claims and dice.random() < 0.1:
            ticket = dice.choice([*self._waiting_claims])
            # Even if its request is still in flight.
            self._send_command("put_back", self._waiting_claims.pop(ticket), ticket)
        elif self._own_events_position[1] != POLL_FROM_CURRENT_POSITION:
            # The mailbox is open, so no notification can be missed.
            self._start_random_request()

    def _new_ticket(self) -> str:
        self._ticket_counter += 1
        return f"{self.name}#{self._ticket_counter}"

    def _start_random_request(self) -> None:
        dice, ticket = self._worker_rng, self._new_ticket()
        what = dice.random()
        if dice.random() < 0.2:
            if what < 0.4 and len(self._invariants.unfinished_runs) < MAX_UNFINISHED_RUNS:
                self._invariants.workflow_run_count += 1
                run = f"run {self._invariants.launch}.{self._invariants.workflow_run_count}"
                delay = dice.choice([0.0, 0.0, 0.5])
                self._send_command("begin_run", ResourceClaim(ticket), run, b"code", self.world.now, delay)
            else:
                self._request_workflow_run()
        elif what < 0.5:
            lock, ttl = dice.choice(LOCK_NAMES), LOCK_TTL_SECONDS if dice.random() < 0.4 else None
            claim = ResourceClaim(
                ticket,
                lock,
                valid_until=float("inf") if ttl is None else self.world.now + LOCK_TTL_SECONDS / self._max_clock_rate,
            )
            self._send_command("acquire", claim, lock, ticket, ttl is None, 1, 1, ttl)
        elif what < 0.6:
            self._send_command(
                "acquire", ResourceClaim(ticket, SEMAPHORE_NAME), SEMAPHORE_NAME, ticket, True, SEMAPHORE_SIZES[0]
            )
        elif what < 0.62:
            self._send_command("resize", ResourceClaim(ticket), SEMAPHORE_NAME, dice.choice(SEMAPHORE_SIZES))
        elif what < 0.8:
            job = (
                dice.choice([*self._invariants.possibly_enqueued_jobs])
                if self._invariants.possibly_enqueued_jobs and dice.random() < 0.3
                else ticket
            )
            self._invariants.possibly_enqueued_jobs[job] = None
            delay = dice.choice([0.0, 0.0, 0.5])
            self._send_command(
                "put", ResourceClaim(ticket, QUEUE_NAME, job=job), QUEUE_NAME, ticket, [job], True, 0, [job], delay
            )
        else:
            self._take_job(dice.random() < 0.5)

    def _request_workflow_run(self) -> None:
        """Ask the Coordinator for any workflow run that needs a worker, as the real worker pool does."""
        ticket = self._new_ticket()
        self._send_command("join_run", ResourceClaim(ticket, RUNS), RUNS, ticket, "", self.world.now)

    def _advance_workflow_run(self, ticket: str) -> None:
        """Execute the next step of a workflow run, suspend the run for a while, or finish it."""
        claim, now = self.held_claims[ticket], self.world.now
        if any(
            request.purpose and request.purpose.claim.ticket == ticket for request in self._pending_requests.values()
        ):
            return
        if (done := self._invariants.completed_steps(claim.workflow_run)) >= STEPS_PER_RUN:
            self._send_command("end_run", self.held_claims.pop(ticket), ticket, True, b"result")
        elif not self.stopped and self._worker_rng.random() < 0.2:
            self._send_command("pause_run", self.held_claims.pop(ticket), ticket, now + 0.5, False, now)
        else:
            self._send_command("record_step", claim, ticket, f":{done + 1}", "step()", b"mark", True, ticket.encode())

    def _take_job(self, wait: bool, ended: ResourceClaim | None = None) -> None:
        """Request a job. The same request can complete a previous job."""
        ticket, limit = self._new_ticket(), self._worker_rng.choice([0, 0, 2])
        claim, finished = ResourceClaim(ticket, QUEUE_NAME, job=""), [ended.ticket] if ended else []
        self._send_command("take", claim, QUEUE_NAME, ticket, wait, True, None, finished, limit, ended=ended)

    def _send_command(self, method: str, claim: ResourceClaim, *args: Any, ended: ResourceClaim | None = None) -> None:
        if method in BLOCKING_METHODS:
            self._waiting_claims[claim.ticket] = claim
        self._submit([encode_call(method, args, {})], Command(method, args, claim, ended))

    def _crash(self) -> None:
        """Exit and start a new process. Requests that were already sent may still arrive."""
        self.world.trace.log_fault("worker dies", "{} held {}", self.name, [*self.held_claims])
        self._invariants.on_worker_exit(self.name)
        self._pending_requests.clear()
        self._start_process()
        self._open_session()

    def _isolate(self, seconds: float) -> None:
        """Isolate this worker from all nodes for ``seconds``."""
        world = self.world
        world.trace.log_fault("worker cut off", "{} holds {}", self.name, [*self.held_claims])
        self._isolated_until = world.now + seconds
        world.scheduler.after(seconds, world.network.cut(links_between([self.id], [*world.nodes])))

    # --- replies ------------------------------------------------------------------------------------------------------

    def _on_session_expired(self) -> None:
        """Restart as a new process, because it is unknown which of the session's commands took effect."""
        self._crash()

    def _on_results(self, command: Command, results: list[Any]) -> None:
        [result] = results
        if self._has_lost_its_group:
            return
        if type(result) is Raised:
            raise self.world.fail("no unexpected error", f"{command.method}: {result.error()!r}")
        if command.method == "put" and result:
            self._invariants.enqueued_jobs.add(command.claim.job)
        elif command.method == "finish" and result:
            self._invariants.on_job_done(self, command.claim.job)
        elif command.method == "record_step" and result:
            self._invariants.on_step_recorded(command.claim.workflow_run, command.args[1], command.args[-1])
        elif command.method == "record_step":
            self.held_claims.pop(command.claim.ticket, None)
        # Otherwise the worker may have been declared dead, which it can detect.
        if command.completed_job is not None and self.considers_claim_valid(command.claim):
            self._invariants.on_job_done(self, command.completed_job.job)
        if command.method in BLOCKING_METHODS and result is not None:
            self._on_grant(command.claim.ticket, result)

    def _on_grant(self, ticket: str, answer: Any, *, later: bool = False) -> None:
        """Take ownership of the lock, job or workflow run that was granted to the request with ID ``ticket``.

        A grant can arrive twice, or after the request was canceled.
        """
        claim = self._waiting_claims.pop(ticket, None)
        if claim is None or not answer:
            return
        if claim.name == QUEUE_NAME:
            claim.job = answer[0]
        elif claim.name == RUNS:
            claim.workflow_run, claim.fencing_token, begun = answer
            self.world.trace.event_counts["runs taken over"] += begun > 1
        else:
            claim.fencing_token = answer
        if not self.considers_claim_valid(claim):
            self._send_command("leave", claim, ticket)
            return
        self.held_claims[ticket] = claim
        if later:
            self.world.trace.event_counts["locks taken over"] += claim.name in LOCK_NAMES
        self._invariants.on_acquired(self, claim)

    # --- long polls ---------------------------------------------------------------------------------------------------

    def _start_long_polls(self) -> None:
        self._poll(self.name, mine=True)
        self._poll(self.name, mine=False)

    def _poll(self, name: str, *, mine: bool) -> None:
        """Poll for events addressed to this process, or for all events, until the process exits."""
        if self._has_lost_its_group:
            return
        if name != self.name:
            if mine:
                self._start_long_polls()  # on behalf of the replacement process
            return
        home, after = self._own_events_position if mine else self._all_events_position
        poll = Poll(home, after, f"@{name}", True, False) if mine else Poll(home, after, "", False, False)
        asked, answered = self.world.now, False

        def again(delay: float) -> None:
            nonlocal answered
            if not answered:
                answered = True
                self.world.scheduler.after(delay, lambda: self._poll(name, mine=mine))

        def on_answer(data: bytes) -> None:
            if answered or name != self.name or self.world.now < self._paused_until:
                return
            if data[0] == Status.OK:
                news = decode_poll_response(data[1:])
                if mine:
                    self._renew_lease(asked, news)
                if name == self.name:
                    self._on_poll_response(poll, news, mine=mine)
                again(0.0)
            else:
                again(self.world.plan.election_timeout / 10)

        leaders = self.world.leaders
        node = self._worker_rng.choice(leaders).id if leaders else self._random_node()
        self.world.request(self.id, node, RequestKind.POLL, encode(poll), on_answer)
        timeout = HEARTBEAT_TIMEOUT / 8 if mine else 3 * self.world.plan.election_timeout
        self.world.scheduler.after(timeout, lambda: again(0.0))

    def considers_claim_valid(self, claim: ResourceClaim) -> bool:
        """Return whether neither the TTL of ``claim`` nor this worker's own lease can have expired yet."""
        return self.world.now < min(claim.valid_until, self.lease_until)

    def _renew_lease(self, asked: float, news: PollResponse) -> None:
        assert news.trust is not None
        if self.world.now >= self.lease_until:  # a real process would verify its holdings; this one restarts
            self._crash()
        else:
            self.lease_until = asked + news.trust / self._max_clock_rate

    def _on_poll_response(self, poll: Poll, news: PollResponse, *, mine: bool) -> None:
        if not mine:
            self._invariants.on_poll_response(self.name, poll, news)
            self._all_events_position = news.home, news.position
            return
        missed = news.state is not None and poll.after != POLL_FROM_CURRENT_POSITION
        self._own_events_position = news.home, news.position
        for _, _, data in news.events:
            assert data is not None
            ticket, answer = decode_value(data)
            if answer is None:
                self.held_claims.pop(ticket, None)
            else:
                self._on_grant(ticket, answer, later=True)
        if missed:  # a real process would query the state of its tickets; this one restarts
            self._crash()
