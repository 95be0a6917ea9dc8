"""The workers of a chaos run, which use locks, queues, a batch job and workflows, and occasionally crash.

Their Coordinator is a separate group on the same machines. At the end, every job and batch part must be done, none may
have been acknowledged twice, and a lock's fencing tokens must have increased with each holder. Every run must have
finished without a client waiting on it, and each step must have returned the same result on every replay.
"""

import os
import queue
import random
import secrets
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from rayraft.connecting import connect as connect_to_object
from rayraft.coordination.locks import Lock
from rayraft.coordination.progress import Progress
from rayraft.coordination.queues import Queue
from rayraft.errors import CommandTimeout, RayraftError
from rayraft.lab.chaos.load import Throttle
from rayraft.lab.chaos.records import Journal, WorkRecord
from rayraft.lab.chaos.station import STOP_SIGNAL_FILE, GatewayAccess, connect, gateway_for, start_on_each_machine
from rayraft.lab.chaos.testbed.machines import selector
from rayraft.lab.threads import start_daemon_thread
from rayraft.ray.settings import Settings
from rayraft.ray.startup.start import start
from rayraft.ray.typed_handles import Coordinator, Handle
from rayraft.workflows.flow import Flow
from rayraft.workflows.steps import step
from rayraft.workflows.waits import sleep

COORDINATOR_GROUP_NAME: Final = "chaos-coordinator"
COORDINATOR_NODE_COUNT: Final = 3
LOCK_NAME, QUEUE_NAME, BATCH_JOB_NAME = "one", "jobs", "ledger"
PARTS_PER_BATCH: Final = 20  # batch parts registered at a time
CRASH_PROBABILITY: Final = 0.01  # the probability that a worker crashes in the middle of a task
STEPS_PER_WORKFLOW: Final = 4
WORKFLOW_START_INTERVAL_SECONDS: Final = 5.0, 30.0  # between a worker's runs, under full and under minimal load
LOCK_AND_JOB_TTL_SECONDS: Final = 20.0  # keeps a powered-off machine from blocking all the others
PAUSE_BETWEEN_ACTIONS_SECONDS: Final = 0.05
TIMEOUT_SECONDS: Final = 10.0
DRAIN_TIMEOUT_SECONDS: Final = 180.0  # the timeout for the remaining work; the claims of dead workers expire within it
ACTION_LABELS: Final = {
    "locked": "locks taken",
    "put": "jobs put",
    "done": "jobs and parts done",
    "started": "runs started",
    "died": "workers killed",
}


@step
def draw(_: int) -> int:
    """A workflow step that returns a new random number on each execution, and occasionally kills its process."""
    if random.random() < CRASH_PROBABILITY:
        os.kill(os.getpid(), signal.SIGKILL)
    return secrets.randbits(62)


@cache
def _journal_in(directory: Path) -> Journal:
    return Journal(directory / f"work-runs-{secrets.token_hex(4)}.jsonl")


def run_steps(name: str, directory: Path) -> None:
    for number in range(STEPS_PER_WORKFLOW):
        if number == STEPS_PER_WORKFLOW // 2:
            sleep(2)
        drawn = draw(number)
        _journal_in(directory).write(WorkRecord(time.monotonic(), "", "saw", f"step {number} of {name}", drawn))


class Worker:
    """Acquires locks and processes jobs on one machine, and occasionally crashes."""

    def __init__(self, machine: int, directory: Path, gateway: GatewayAccess | None) -> None:
        self._gateway, self._throttle = gateway_for(gateway, machine), Throttle(directory)
        self._name = f"work-m{machine}-{secrets.token_hex(3)}"
        self._journal, self._stop_signal_file = Journal(directory / f"{self._name}.jsonl"), directory / STOP_SIGNAL_FILE
        self._rng = random.Random(self._name)
        self._job_and_run_counter, self._next_workflow_start_at = 0, 0.0
        start_daemon_thread(self._work)

    def _work(self) -> None:
        coord = connect(COORDINATOR_GROUP_NAME, TIMEOUT_SECONDS, self._gateway)
        deeds: list[Callable[[Handle], None]] = [
            self._acquire_and_release_lock,
            self._enqueue_job,
            self._do_job,
            self._process_batch_part,
            self._start_workflow_run,
        ]
        while not self._stop_signal_file.exists():
            try:
                self._rng.choice(deeds)(coord)
            except (RayraftError, queue.Empty) as error:
                self._record("error", type(error).__name__)
            time.sleep(self._throttle.stretch(PAUSE_BETWEEN_ACTIONS_SECONDS))

    def _record(self, deed: str, what: str = "", token: int = 0, began: float = 0.0) -> None:
        self._journal.write(WorkRecord(time.monotonic(), self._name, deed, what, token, began))

    def _maybe_crash(self) -> None:
        if self._rng.random() < CRASH_PROBABILITY:
            self._record("died")
            os.kill(os.getpid(), signal.SIGKILL)

    def _acquire_and_release_lock(self, coord: Handle) -> None:
        held = Lock(coord, LOCK_NAME, ttl=LOCK_AND_JOB_TTL_SECONDS).acquire(timeout=TIMEOUT_SECONDS)
        if held is None:
            return
        with held:
            began = time.monotonic()
            self._maybe_crash()
            time.sleep(self._rng.uniform(0.0, 0.01))
            if not held.lost.is_set():
                self._record("locked", LOCK_NAME, held.token, began)

    def _enqueue_job(self, coord: Handle) -> None:
        self._job_and_run_counter += 1
        job = f"{self._name}.{self._job_and_run_counter}"
        self._record("puts", job)
        Queue(coord, QUEUE_NAME).put(job)
        self._record("put", job)

    def _do_job(self, coord: Handle) -> None:
        job = Queue(coord, QUEUE_NAME, ttl=LOCK_AND_JOB_TTL_SECONDS).take(timeout=1.0)
        self._maybe_crash()
        self._acknowledge_task(job, f"job {job.value}")

    def _process_batch_part(self, coord: Handle) -> None:
        epoch = int(time.monotonic() / 5.0)
        work = Progress(
            coord,
            BATCH_JOB_NAME,
            items=[f"{epoch}.{number}" for number in range(PARTS_PER_BATCH)],
            ttl=LOCK_AND_JOB_TTL_SECONDS,
        )
        if work.counts()["todo"] and (part := work.take()) is not None:
            self._maybe_crash()
            self._acknowledge_task(part, f"part {part.key}")

    def _start_workflow_run(self, coord: Handle) -> None:
        if time.monotonic() >= self._next_workflow_start_at:
            self._job_and_run_counter += 1
            self._next_workflow_start_at = time.monotonic() + self._throttle.stretch(*WORKFLOW_START_INTERVAL_SECONDS)
            name = f"{self._name}.{self._job_and_run_counter}"
            Flow(coord, name, run_steps, name, self._stop_signal_file.parent).start()
            self._record("started", name)

    def _acknowledge_task(self, task: Any, what: str) -> None:
        self._record("finishes", what)
        try:
            done = task.done()
        except CommandTimeout:  # the acknowledgment may have taken effect, or still may
            return
        self._record("done" if done else "lost", what)


def count_worker_actions(records: Sequence[WorkRecord]) -> dict[str, int]:
    counts = Counter(record.deed for record in records)
    return {name: counts[deed] for deed, name in ACTION_LABELS.items()}


def find_worker_violations(records: Sequence[WorkRecord], remaining: Sequence[str] | None) -> list[str]:
    """Describe each lock, queue or workflow guarantee that the workers' ``records`` show to be violated.

    ``remaining`` lists the jobs that were still queued when the workers stopped. It is None if the remaining work was
    not finished, so that a missing job or result proves nothing.
    """
    deeds = defaultdict[str, list[str]](list)
    for record in records:
        deeds[record.deed].append(record.what)
    done, finishing = Counter(deeds["done"]), set(deeds["finishes"])
    problems = [f"{what} was acknowledged {times} times" for what, times in done.items() if times > 1]
    results = Counter(what for what, _ in {(each.what, each.token) for each in records if each.deed == "saw"})
    problems += [f"{what} had {count} results" for what, count in results.items() if count > 1]
    if remaining is not None:
        problems += [f"job {job} was done but still in the queue" for job in remaining if done[f"job {job}"]]
        lost = {f"job {job}" for job in deeds["put"]} - finishing - {f"job {job}" for job in remaining}
        problems += [f"{job} was lost" for job in sorted(lost)]
        last_step = f"step {STEPS_PER_WORKFLOW - 1}"
        problems += [f"run {run} did not finish" for run in deeds["started"] if not results[f"{last_step} of {run}"]]
    locked = sorted((record for record in records if record.deed == "locked"), key=lambda each: each.token)
    for earlier, later in pairwise(locked):
        if earlier.token == later.token or earlier.at > later.began:
            problems.append(f"{earlier.worker} and {later.worker} held the lock at the same time")
    return problems


# --- functions that run on a machine ----------------------------------------------------------------------------------


def start_workers(machines: Sequence[int], data: Path, directory: Path, gateway: GatewayAccess | None) -> None:
    start(
        Coordinator,
        name=COORDINATOR_GROUP_NAME,
        nodes=COORDINATOR_NODE_COUNT,
        data_dir=data / COORDINATOR_GROUP_NAME,
        placement=selector(machines),
        allow_ephemeral=True,
        settings=Settings(rebuild_after=2.0, snapshot_entries=1_000, snapshot_trailing=200),
        start_timeout=300,
    ).close()
    start_on_each_machine(machines, Worker, directory, gateway)


def finish_work() -> list[str]:
    """Drain the remaining work, and return the jobs that were still queued. Raise RayraftError on timeout."""
    coord = connect_to_object(COORDINATOR_GROUP_NAME, timeout=60)
    jobs, remaining = Queue(coord, QUEUE_NAME), list[str]()
    deadline = time.monotonic() + DRAIN_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        try:
            with jobs.take(timeout=1.0) as job:
                remaining.append(job.value)
        except queue.Empty:
            if not jobs.taken():
                break
    for part in Progress(coord, BATCH_JOB_NAME):
        with part:
            pass
    while runs := {run: told["state"] for run, told in coord.runs(limit=0).items() if told["state"] != "done"}:
        if time.monotonic() > deadline:
            raise RayraftError(f"some runs did not finish: {runs}")
        time.sleep(1.0)
    counts = Progress(coord, BATCH_JOB_NAME).counts()
    if jobs.qsize() or jobs.taken() or counts["todo"] or counts["doing"]:
        raise RayraftError(f"work remains: {jobs.qsize()} jobs queued, {jobs.taken()} in progress, parts {counts}")
    return remaining
