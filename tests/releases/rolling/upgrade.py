"""Run groups under load on a release, install this version, and restart their nodes (`tests/ray/test_released.py`).

The arguments are the transport ("links" or "ray"), the link from which rayraft is imported, this version's folder and
the data directory. This process stays a client of the release. It runs `restart` and `resume` in processes of this
version.

Without links, no handshake tells a peer's version, so the release sends older forms of some messages. One group with
commands, queries, digests and snapshots covers those.
"""

import itertools
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import numpy as np
import ray
from ray.actor import ActorHandle
from weights import Weights

import rayraft

TIMEOUT = 120
OPTIONS = {"allow_colocated": True, "timeout": TIMEOUT}


def until(condition, what):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"{what} did not happen"
        time.sleep(0.05)


@ray.remote(num_cpus=0)
class Greeter:
    def greet(self):
        return "hello"


def check_actor_handle(stored):
    assert type(stored) is ActorHandle, type(stored)
    assert ray.get(stored.greet.remote()) == "hello"


@rayraft.step
def double(number):
    return 2 * number


def order(store, number):
    doubled = double(number)
    message = rayraft.receive()
    return doubled, message, store.increment("orders")


class WeightsLoad:
    """Compares every answer with that of a plain instance."""

    name = "weights"

    def __init__(self, data, *, links):
        settings = rayraft.Settings(digest_entries=10, snapshot_entries=40, snapshot_trailing=5, links=links)
        self.handle = rayraft.start(Weights, name=self.name, data_dir=data / self.name, settings=settings, **OPTIONS)
        self.plain, self.steps = Weights(), itertools.count()

    def step(self):
        def push(weights):
            try:
                return weights.push(gradient)
            except ValueError:
                return "rejected"

        gradient = np.full((4, 8), next(self.steps) % 7)
        assert push(self.handle) == push(self.plain)
        assert np.array_equal(self.handle.pull(), self.plain.pull())

    def watch(self):
        reports = self.handle.cluster.status().values()
        replicas = [report.replica for report in reports if getattr(report, "replica", None)]
        assert not any(replica.divergence or replica.snapshot_error for replica in replicas), replicas
        return replicas

    def settle(self):
        """Write until every node has compared its state and saved it."""
        index = self.handle.cluster.leader_report()[1].commit
        while sum(min(replica.checked, replica.snapshot) > index for replica in self.watch()) < 3:
            self.step()

    def check(self):
        self.settle()
        assert len(self.handle.cluster.wait_until_equal(120)) == 3


class StoreLoad:
    """Checks that every increment is applied exactly once, and that a stored actor handle stays usable."""

    name = "kv"

    def __init__(self, data):
        self.handle = rayraft.start(rayraft.KeyValue, name=self.name, data_dir=data / self.name, shards=2, **OPTIONS)
        self.counts = dict.fromkeys("abcd", 0)
        self.greeter = Greeter.remote()
        self.handle.put("greeter/old", self.greeter)

    def step(self):
        for key in self.counts:
            self.counts[key] += 1
            assert self.handle.increment(key) == self.counts[key] == self.handle.get(key)

    settle = step

    def watch(self):
        check_actor_handle(self.handle.get("greeter/old"))

    def check(self):
        self.step()
        check_actor_handle(self.handle.get("greeter/new"))


class WorkflowLoad:
    """Runs one workflow after another. Meanwhile it holds a lock and a job, and one more run stays suspended."""

    name = "coord"

    def __init__(self, data, store):
        self.handle = rayraft.start(rayraft.Coordinator, name=self.name, data_dir=data / self.name, **OPTIONS)
        self.store = store
        self.finished = 0
        self.held = rayraft.Lock(self.handle, "held").acquire()
        self.jobs = rayraft.Queue(self.handle, "jobs")
        self.jobs.put_many(["taken", "waiting"])
        self.job = self.jobs.take()
        self.suspended = rayraft.Flow(self.handle, "suspended", order, store, 21).start()

    def step(self):
        number = self.finished + 1
        run = rayraft.Flow(self.handle, f"order/{number}", order, self.store, number).start()
        run.send("paid")
        assert run.result(TIMEOUT) == (2 * number, "paid", number)
        self.finished = number

    def settle(self):
        self.step()
        until(lambda: self.suspended.status()["state"] == "resting", "the suspension")

    def watch(self):
        assert rayraft.Lock(self.handle, "held").acquire(timeout=0) is None

    def check(self):
        self.step()
        with self.job:
            assert self.job.value == "taken"
        with (job := self.jobs.take(timeout=TIMEOUT)):
            assert job.value == "waiting"
        self.held.release()
        assert rayraft.Lock(self.handle, "held").acquire(timeout=TIMEOUT) is not None


def restart(name):
    """Restart a group as the manual says, and exchange actor handles with the client of the release."""
    from rayraft.machine.code.classes import pack_class
    from rayraft.ray.admin.deadlines import deadline
    from rayraft.ray.admin.upgrades import code_differences
    from rayraft.ray.wire import PROTOCOL_VERSION

    def groups(name):
        cluster = rayraft.connect(name).cluster
        return cluster.groups.values() if name == StoreLoad.name else [cluster]

    def reports(name):
        return [report for group in groups(name) for report in group.status().values()]

    def runs_installed_code(name, cls):
        nodes = [(group, node) for group in groups(name) for node in group.nodes]
        with deadline(TIMEOUT):
            return not any(code_differences(group, node, cls, pack_class(cls), strict=True) for group, node in nodes)

    built_in = {StoreLoad.name: rayraft.KeyValue, WorkflowLoad.name: rayraft.Coordinator}
    old = reports(name)
    subprocess.run([sys.executable, "-m", "rayraft.cli", "restart", name], check=True)
    new = reports(name)
    assert {report.protocol for report in new} == {PROTOCOL_VERSION}
    assert {report.pid for report in new}.isdisjoint(report.pid for report in old)
    if name in built_in:  # it is upgraded if its source has changed since the release
        until(lambda: runs_installed_code(name, built_in[name]), "the upgrade")
    else:
        assert {report.version for report in new} == {0}
    if name == StoreLoad.name:
        store = rayraft.connect(StoreLoad.name)
        check_actor_handle(greeter := store.get("greeter/old"))
        store.put("greeter/new", greeter)


def resume():
    """Let a worker of this version finish the run that a worker of the release has suspended."""
    from rayraft.workflows.on_ray.actors import live_workers

    # The dispatcher stays while a run is suspended, and creates the next workers.
    until(lambda: not live_workers(WorkflowLoad.name), "the exit of the idle workers")
    orders = rayraft.connect(StoreLoad.name).get("orders")
    run = rayraft.Flow(rayraft.connect(WorkflowLoad.name), "suspended")
    run.send("late")
    assert run.result(TIMEOUT) == (42, "late", orders + 1)


def in_this_version(function, *arguments):
    subprocess.run([sys.executable, __file__, function.__name__, *arguments], stdout=sys.stderr, check=True)


def start_late_worker(installed, newer):
    """Add a worker of the release that needs further modules only once this version is installed."""
    from rayraft.workflows.on_ray.actors import create_actors, pool_actors
    from rayraft.workflows.on_ray.workers import PoolWorker

    class LateWorker(PoolWorker):
        def _main(self):
            until(lambda: installed.readlink() == newer, "the installation")
            super()._main()

    names = pool_actors(WorkflowLoad.name, "late", 1)
    create_actors(LateWorker, WorkflowLoad.name, names[:1], ("late", 1))


def wait_for_actors():
    """An actor whose constructor is still importing rayraft when the link changes would die."""
    for actor in ray.util.list_named_actors(all_namespaces=True):
        with suppress(ValueError, ray.exceptions.RayActorError):  # an idle worker may exit meanwhile
            handle = ray.get_actor(**actor)
            ray.get(handle.__ray_ready__.remote(), timeout=TIMEOUT)


def restart_under(load):
    """Only the group that restarts is loaded, because more calls would take the CPU from its starting nodes."""

    def repeat(action, interval):
        count = 0
        while not stop.wait(interval):
            action()
            count += 1
        return count

    stop = threading.Event()
    with ThreadPoolExecutor(2) as pool:
        writer = pool.submit(repeat, load.step, 0.05)
        watcher = pool.submit(repeat, load.watch, 0.2)  # a restart erases a node's report
        try:
            in_this_version(restart, load.name)
        finally:
            stop.set()
    assert writer.result()
    assert watcher.result()


def upgrade(installed, newer, data, *, links):
    assert Path(rayraft.__file__).is_relative_to(installed)
    os.environ["RAYRAFT_WORKER_IDLE_S"] = "3"
    context = ray.init("local", num_cpus=1, include_dashboard=False, log_to_driver=False)
    os.environ["RAY_ADDRESS"] = context.address_info["gcs_address"]
    loads = [WeightsLoad(data, links=links)]
    if links:
        store = StoreLoad(data)
        loads += [store, WorkflowLoad(data, store.handle)]
    for load in loads:
        load.settle()
    if links:
        start_late_worker(installed, newer)
    wait_for_actors()
    installed.unlink()
    installed.symlink_to(newer)
    for load in loads:
        restart_under(load)
    for load in loads:
        load.check()
    if links:
        in_this_version(resume)


if __name__ == "__main__":
    if sys.argv[1] in ("restart", "resume"):
        ray.init(log_to_driver=False)
        globals()[sys.argv[1]](*sys.argv[2:])
    else:
        upgrade(*map(Path, sys.argv[2:]), links=sys.argv[1] == "links")
