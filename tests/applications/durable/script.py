"""A user's script with eight kinds of durable actor, and its own Ray: ``python script.py STAGE DIRECTORY``.

It is one file because its classes must belong to ``__main__``. After each event, one round of calls goes to each actor
and to its twin, a plain instance that never restarts. The comparisons are appended to ``results.jsonl``.
"""

import asyncio
import copy
import enum
import inspect
import json
import os
import pickle
import random
import signal
import sys
import threading
import time
import traceback
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from queue import Empty, Full
from types import SimpleNamespace

import numpy as np
import pytest
import ray
from ray.util import metrics

import rayraft
from tests.ray.local_machines import retry_startup
from tests.support import HANG_TIMEOUT, until

RESTARTING = {"num_cpus": 0, "max_restarts": -1, "max_task_retries": -1}
EVENTS = "start", "kill of the actor", "kill of the store's leader", "new Ray cluster"
NEW_CLUSTER = EVENTS.index("new Ray cluster")
DAY = 24 * 3600.0


def get(call):
    """Return the result of a call to an actor or a twin."""
    return call.result(HANG_TIMEOUT) if isinstance(call, Future) else ray.get(call, timeout=HANG_TIMEOUT)


def get_or_error(call, error):
    try:
        return get(call)
    except error:
        return error.__name__


# --- Checkpoint store: arrays, a file, and calls that nobody waits for ------------------------------------------------


@ray.remote(**RESTARTING)
@rayraft.durable(store="actors")
class CheckpointStore:
    def __init__(self, directory):
        self.path = directory / "model.checkpoint"
        self.checkpoint = {"weights": np.zeros((8, 8), np.float32), "step": 0}

    def apply_gradient(self, gradient):
        self.checkpoint["weights"] -= 0.1 * gradient
        self.checkpoint["step"] += 1

    def set_info(self, **values):
        self.checkpoint.update(values)

    def get_info(self, key):
        return self.checkpoint.get(key)

    def write(self):
        self.path.write_bytes(pickle.dumps(self.checkpoint))
        return self.path


def call_checkpoint_store(store, number, directory):
    last_loss = get(store.get_info.remote("loss"))
    for gradient in np.random.default_rng(number).random((5, 8, 8), np.float32):
        store.apply_gradient.remote(gradient)
    store.set_info.remote(loss=1 / (number + 1))
    written = pickle.loads(get(store.write.remote()).read_bytes())
    return last_loss, written["step"], written["weights"].tolist(), get(store.get_info.remote("weights")).tolist()


# --- Dataset cursor: coroutines, a file, and the global random generator ----------------------------------------------


@ray.remote(**RESTARTING)
@rayraft.durable("epoch", "order", store="actors", transient=["rows"])
class DatasetCursor:
    def __init__(self, directory):
        self.rows = (directory / "dataset.txt").read_text().split()
        self.epoch = 0
        self.order = []

    async def next_row(self):
        if not self.order:
            self.epoch += 1
            random.seed(self.epoch)
            self.order = random.sample(range(len(self.rows)), len(self.rows))
        return self.epoch, self.rows[self.order.pop()]


def call_dataset_cursor(cursor, number, directory):
    return [get(cursor.next_row.remote()) for _ in range(5)]


# --- Cache: coroutines and the wall clock -----------------------------------------------------------------------------


@ray.remote(**RESTARTING)
@rayraft.durable("entries", "hits", "misses", store="actors")
class Cache:
    def __init__(self, directory):
        self.entries = {}
        self.hits = 0
        self.misses = 0

    async def set(self, key, value, ttl_s):
        self.entries[key] = value, time.time() + ttl_s

    async def get(self, key):
        value, expires_at = self.entries.get(key, (None, 0.0))
        if expires_at > time.time():
            self.hits += 1
            return value
        self.entries.pop(key, None)
        self.misses += 1
        return None

    @rayraft.query
    async def statistics(self):
        return self.hits, self.misses, sorted(self.entries)


def call_cache(cache, number, directory):
    before = get(cache.statistics.remote())
    values = [get(cache.get.remote(f"{kind}-{number - 1}")) for kind in ("fresh", "expired")]
    get(cache.set.remote(f"fresh-{number}", {"round": number}, DAY))
    get(cache.set.remote(f"expired-{number}", {"round": number}, -DAY))
    return before, values, get(cache.statistics.remote())


# --- Rate limiter: the monotonic clock, a loop that sleeps, and a Ray metric ------------------------------------------


@ray.remote(**RESTARTING)
@rayraft.durable(store="actors", transient=["granted"])
class RateLimiter:
    def __init__(self, directory):
        self.grants = {}
        self.next_at = 0.0
        self.granted = metrics.Counter("granted_requests")

    def acquire(self, user):
        """Return how many of its three daily requests the user has left, or None if this one is refused."""
        while time.monotonic() < self.next_at:
            time.sleep(0.002)
        now = time.monotonic()
        recent = [at for at in self.grants.get(user, []) if at > now - DAY]
        if len(recent) == 3:
            return None
        self.grants[user] = [*recent, now]
        self.next_at = now + 0.01
        self.granted.inc()
        return 2 - len(recent)


def call_rate_limiter(limiter, number, directory):
    return [get(limiter.acquire.remote(user)) for user in ("steady", "eager", "eager", f"new-{number}")]


# --- Curriculum: the script's dataclass and enum, a set, and a file that it saves and restores ------------------------


class Stage(enum.Enum):
    LOCKED = enum.auto()
    ACTIVE = enum.auto()
    PASSED = enum.auto()


@dataclass
class Lesson:
    stage: Stage = Stage.LOCKED
    rewards: list = field(default_factory=list)


@ray.remote(**RESTARTING)
@rayraft.durable("lessons", "locked", "generator", store="actors")
class Curriculum:
    def __init__(self, directory):
        self.path = directory / "curriculum.json"
        self.lessons = {f"lesson-{level}": Lesson() for level in range(8)}
        self.locked = set(self.lessons)
        self.generator = random.Random(0)
        self._unlock()
        self._unlock()

    def _unlock(self):
        name = min(self.locked)
        self.locked.remove(name)
        self.lessons[name].stage = Stage.ACTIVE

    def sample(self):
        return self.generator.choice([name for name, lesson in self.lessons.items() if lesson.stage is Stage.ACTIVE])

    def report(self, name, reward):
        lesson = self.lessons[name]
        lesson.rewards.append(reward)
        if len(lesson.rewards) == 3:
            lesson.stage = Stage.PASSED
            self._unlock()
        return lesson.stage

    def describe(self):
        untouched = {name for name in self.locked if self.lessons[name] == Lesson()}
        return self.lessons, untouched

    def save_file(self):
        self.path.write_text(json.dumps({name: [each.stage.name, each.rewards] for name, each in self.lessons.items()}))

    def restore_file(self):
        saved = json.loads(self.path.read_text())
        self.lessons = {name: Lesson(Stage[stage], rewards) for name, (stage, rewards) in saved.items()}
        self.locked = {name for name, lesson in self.lessons.items() if lesson.stage is Stage.LOCKED}


def call_curriculum(curriculum, number, directory):
    before = get(curriculum.describe.remote())
    passed = [get(curriculum.report.remote(curriculum.sample.remote(), number)) is Stage.PASSED for _ in range(3)]
    get(curriculum.save_file.remote())
    get(curriculum.report.remote(curriculum.sample.remote(), -1))
    get(curriculum.restore_file.remote())
    return before, passed, get(curriculum.describe.remote())


# --- Task store: concurrency groups, an asyncio lock, ObjectRefs and an actor handle ----------------------------------


@ray.remote(**RESTARTING, concurrency_groups={"write": 1, "read": 4})
@rayraft.durable(store="actors")
class TaskStore:
    def __init__(self, directory):
        self.states = {}
        self.results = {}
        self.cache = None
        self.lock = asyncio.Lock()

    @ray.method(concurrency_group="write")
    async def update(self, task, state, results=()):
        async with self.lock:
            self.states[task] = state
            self.results.setdefault(task, []).extend(results)

    @ray.method(concurrency_group="read")
    async def all_states(self):
        return {**self.states}

    @ray.method(concurrency_group="read")
    async def results_of(self, task):
        return [await result for result in self.results.get(task, [])]

    async def references_of(self, task):
        return [*self.results[task]]

    async def set_cache(self, cache):
        self.cache = cache

    async def ask_cache(self):
        return await self.cache.statistics.remote()


held_results = []  # an object lives only while some process holds its reference


def call_task_store(store, number, directory):
    before = get(store.all_states.remote())
    earlier = get(store.results_of.remote(number - 1))
    held_results.append(ray.put(f"the result of task {number}"))
    get(store.update.remote(number - 1, "archived"))
    get(store.update.remote(number, "done", held_results[-1:]))
    return before, earlier, get(store.results_of.remote(number))


# --- Job manager: a thread that launches tasks, an event and a lock ---------------------------------------------------


@ray.remote(num_cpus=0)
def read_when_present(path):
    while not path.exists():
        time.sleep(0.02)
    return path.name.upper()


@ray.remote(**RESTARTING)
@rayraft.durable("jobs", store="actors", lock="lock", transient=["stopping", "thread"])
class JobManager:
    def __init__(self, directory):
        self.directory = directory
        self.jobs = {}
        self.lock = threading.Lock()
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self._run, daemon=True)

    def __rayraft_restored__(self):
        self.jobs = {name: "queued" if state == "running" else state for name, state in self.jobs.items()}
        self.thread.start()

    def submit(self, name):
        with self.lock:
            self.jobs[name] = "queued"
        if not self.thread.is_alive():
            self.thread.start()

    def states(self):
        with self.lock:
            return {**self.jobs}

    def stop(self):
        self.stopping.set()
        self.thread.join()

    def _run(self):
        running = {}
        while not self.stopping.wait(0.05):
            finished, _ = ray.wait([*running], timeout=0)
            with self.lock:
                for task in finished:
                    self.jobs[running.pop(task)] = ray.get(task)
                for name in [name for name, state in self.jobs.items() if state == "queued"]:
                    running[read_when_present.remote(self.directory / name)] = name
                    self.jobs[name] = "running"
            rayraft.save(self)


def call_job_manager(manager, number, directory):
    """Each round finishes the job that the last one left running."""
    (directory / f"input-{number - 1}").touch()
    until(lambda: not {"queued", "running"} & {*get(manager.states.remote()).values()}, "the last round's job")
    get(manager.submit.remote(f"input-{number}"))
    until(lambda: "running" in get(manager.states.remote()).values(), "the new job")
    return get(manager.states.remote())


# --- Queue: asyncio.Queue, timeouts, and items of classes that its code never mentions --------------------------------


@ray.remote(**RESTARTING)
@rayraft.durable("items", store="actors")
class Queue:
    def __init__(self, directory):
        self.queue = asyncio.Queue(maxsize=3)

    @property
    def items(self):
        return [*self.queue._queue]

    @items.setter
    def items(self, items):
        for item in items:
            self.queue.put_nowait(item)

    async def put(self, item, timeout=None):
        try:
            await asyncio.wait_for(self.queue.put(item), timeout)
        except TimeoutError:
            raise Full from None

    async def get(self, timeout=None):
        try:
            return await asyncio.wait_for(self.queue.get(), timeout)
        except TimeoutError:
            raise Empty from None

    def count(self, item):
        return self.items.count(item)


class Priority(enum.Enum):
    LOW = enum.auto()
    HIGH = enum.auto()


@dataclass(frozen=True)
class Ticket:
    number: int
    priority: Priority


def call_queue(queue, number, directory):
    """Each round drains what the last one left, serves a waiting consumer, and fills the queue again."""
    left = [get(queue.get.remote()) for _ in range(2 if number else 0)]
    found = get(queue.count.remote(Ticket(number - 1, Priority.HIGH)))
    left += [get(queue.get.remote()) for _ in range(1 if number else 0)]
    empty = get_or_error(queue.get.remote(timeout=0.01), Empty)
    consumer = queue.get.remote()
    get(queue.put.remote("for the consumer"))
    received = get(consumer)
    for priority in (Priority.LOW, Priority.LOW, Priority.HIGH):
        get(queue.put.remote(Ticket(number, priority)))
    full = get_or_error(queue.put.remote("too many", timeout=0.01), Full)
    return left, [ticket.priority is Priority.HIGH for ticket in left], found, empty, received, full


# --- The comparison ---------------------------------------------------------------------------------------------------

KINDS = {
    "checkpoint store": (CheckpointStore, call_checkpoint_store),
    "dataset cursor": (DatasetCursor, call_dataset_cursor),
    "cache": (Cache, call_cache),
    "rate limiter": (RateLimiter, call_rate_limiter),
    "curriculum": (Curriculum, call_curriculum),
    "task store": (TaskStore, call_task_store),
    "job manager": (JobManager, call_job_manager),
    "queue": (Queue, call_queue),
}


class Twin:
    """A plain instance that is called like an actor. Its calls start in order, on an event loop."""

    def __init__(self, actor_class, directory):
        self._instance = actor_class.__ray_metadata__.modified_class.__ray_actor_class__(directory)
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def __getattr__(self, name):
        return SimpleNamespace(remote=partial(self._submit, getattr(self._instance, name)))

    def _submit(self, method, *args, **kwargs):
        values = [get(each) if isinstance(each, Future) else each for each in args]

        async def call():
            result = method(*values, **kwargs)
            return copy.deepcopy(await result if inspect.isawaitable(result) else result)

        return asyncio.run_coroutine_threadsafe(call(), self._loop)


class Trial:
    def __init__(self, root, stage):
        self.results = root / "results.jsonl"
        self.directory = root / "actors"
        self.twins_directory = root / f"twins-{stage}"
        for directory in (self.directory, self.twins_directory):
            directory.mkdir(exist_ok=True)
            (directory / "dataset.txt").write_text("ant bee cat dog eel fox gnu")
        options = {"allow_colocated": True, "supervise": False, "start_timeout": HANG_TIMEOUT}
        self.store = rayraft.start(rayraft.KeyValue, name="actors", nodes=3, data_dir=root / "store", **options)
        self.actors = {name: cls.options(name=name).remote(self.directory) for name, (cls, _) in KINDS.items()}
        self.twins = {name: Twin(cls, self.twins_directory) for name, (cls, _) in KINDS.items()}

    def ask_twins(self, number):
        return {name: call(self.twins[name], number, self.twins_directory) for name, (_, call) in KINDS.items()}

    def compare(self, event):
        number = EVENTS.index(event)
        for name, expected in self.ask_twins(number).items():
            _, call = KINDS[name]
            try:
                actual = call(self.actors[name], number, self.directory)
            except Exception:
                actual = traceback.format_exc()
            with self.results.open("a") as results:
                print(json.dumps([event, name, actual == expected, repr(actual), repr(expected)]), file=results)

    def kill(self, *names):
        """Wait for the new processes, because Ray reorders the calls that it has to send again."""

        def process_of(name):
            return get(self.actors[name].__ray_call__.remote(lambda _: os.getpid()))

        killed = {name: process_of(name) for name in names}
        for pid in killed.values():
            os.kill(pid, signal.SIGKILL)
        until(lambda: all(process_of(name) != pid for name, pid in killed.items()), "the restarts")

    def stop(self):
        get(self.twins["job manager"].stop.remote())
        for actor in self.actors.values():
            ray.kill(actor)
        self.store.cluster.shutdown(HANG_TIMEOUT)


def first_cluster(trial):
    trial.compare("start")
    tasks = trial.actors["task store"]
    cache = trial.actors["cache"]
    get(tasks.set_cache.remote(cache))

    trial.kill(*KINDS)
    trial.compare("kill of the actor")
    assert get(tasks.ask_cache.remote()) == get(cache.statistics.remote())

    leader, _ = trial.store.cluster.leader_report(HANG_TIMEOUT)
    os.kill(leader.pid, signal.SIGKILL)
    trial.compare("kill of the store's leader")


def second_cluster(trial):
    for number in range(NEW_CLUSTER):
        trial.ask_twins(number)
    trial.compare("new Ray cluster")
    check_references_to_the_first_cluster(trial.actors["task store"])
    trial.kill("task store")  # it has saved them again
    check_references_to_the_first_cluster(trial.actors["task store"])


def check_references_to_the_first_cluster(tasks):
    assert get(tasks.results_of.remote(0)) == ["the result of task 0"]
    assert ray.get(get(tasks.references_of.remote(0)), timeout=HANG_TIMEOUT) == ["the result of task 0"]
    with pytest.raises(rayraft.Unreadable, match="from a different Ray cluster"):
        get(tasks.ask_cache.remote())


def main(stage, root):
    no_metrics = {"enable_metrics_collection": False}
    retry_startup(lambda: ray.init("local", num_cpus=1, include_dashboard=False, _system_config=no_metrics))
    trial = Trial(Path(root), stage)
    {"first_cluster": first_cluster, "second_cluster": second_cluster}[stage](trial)
    trial.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
