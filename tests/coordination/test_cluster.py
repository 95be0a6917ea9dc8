"""Locks, queues and watches in real processes, which are killed."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.client.process.identity import process_state
from rayraft.ray.machines.process_exits import query_process_exits
from rayraft.util.process_state import ProcessState
from rayraft.util.uptime import uptime
from tests.cli.support import invoke
from tests.ray.support import signal_node
from tests.support import until

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]
WAIT_TIMEOUT = 60.0
PORTS = range(21000, 21100)


@ray.remote(num_cpus=0, max_retries=0)
def take_and_stay(coord: rayraft.Handle) -> None:
    """Take a lock and a job, put a key, and say so: then wait to be killed."""
    held, job = rayraft.Lock(coord, "nightly").acquire(), rayraft.Queue(coord, "jobs").take()
    rayraft.Queue(coord, "pids").put(os.getpid())
    signal.pause()
    print(held, job)


@pytest.fixture(scope="module")
def coord(start_shared: Start) -> rayraft.Handle:
    return start_shared(rayraft.Coordinator, "coord", settings=rayraft.Settings(link_ports=(PORTS[0], PORTS[-1])))


def kill(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)


def connections() -> list[socket.socket]:
    """Return copies of this process's connections to nodes."""
    found = []
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # it is not connected, or was closed just now
            if os.readlink(f"/proc/self/fd/{number}").startswith("socket:"):
                link = socket.socket(fileno=os.dup(int(number)))
                if link.family == socket.AF_INET and link.getpeername()[1] in PORTS:
                    found.append(link)
    return found


def keep_over_a_break(coord: rayraft.Handle, name: str) -> tuple[bool, list[str], str]:
    """Hold a lock while all connections are closed, as a proxy does with idle ones. Return who has it in the end."""
    lock, marker = rayraft.Lock(coord, name), rayraft.Lock(coord, f"{name} marker")
    held = lock.acquire()
    until(lambda: len(connections()) > len(coord.cluster.nodes), what="a lifeline to each node, and a link")
    for link in connections():
        with contextlib.suppress(OSError):  # it has just ended
            link.shutdown(socket.SHUT_RDWR)  # for both ends
    for _ in range(20):  # the group has noticed the break long before the last one
        with marker:
            pass
    return held.lost.is_set(), [holder.process for holder in lock.holders()], rayraft.this_process()


class Keeper:
    """A process that lives on, whatever happens to the group."""

    def hold(self, coord: rayraft.Handle) -> None:
        self.held = rayraft.Lock(coord, "kept").acquire()

    def holds(self) -> bool:
        held = self.held
        assert held is not None
        # A slow restart outlasts the lease, and reading `lost` before the lease is renewed gives the lock up.
        before = held.sure_until
        until(lambda: held.sure_until > max(before, uptime()), what="a renewed lease")
        return not held.lost.is_set()


def test_lock_and_job_of_a_killed_process_go_to_the_next_client(coord: rayraft.Handle) -> None:
    jobs = rayraft.Queue(coord, "jobs")
    jobs.put("a")
    task = take_and_stay.remote(coord)
    pid = rayraft.Queue(coord, "pids").get(timeout=WAIT_TIMEOUT)
    lock = rayraft.Lock(coord, "nightly")
    assert lock.holders()[0].process.split("/")[1] == str(pid)
    kill(pid)
    with lock, jobs.take(timeout=WAIT_TIMEOUT) as job:
        assert (job.value, job.attempt) == ("a", 2)
    with pytest.raises(ray.exceptions.RayError):
        ray.get(task)


@ray.remote(num_cpus=0, max_retries=0)
def get_one(jobs: rayraft.Queue) -> Any:
    return jobs.get()


@ray.remote(num_cpus=0, max_concurrency=2)
class Getter:
    def get_one(self, jobs: rayraft.Queue) -> Any:
        return jobs.get()


@ray.remote(num_cpus=0)
class AsyncGetter:
    async def get_one(self, jobs: rayraft.Queue) -> Any:
        return await jobs.get.remote()


def test_cancelled_ray_task_does_not_consume_a_queued_job(coord: rayraft.Handle) -> None:
    jobs = rayraft.Queue(coord, "jobs")
    getter, async_getter = Getter.remote(), AsyncGetter.remote()
    for call in (get_one.remote, async_getter.get_one.remote, getter.get_one.remote):
        waits = call(jobs)
        until(lambda: (coord.look("queue/jobs") or {}).get("waiting"), what="a worker that waits")
        ray.cancel(waits)
        with pytest.raises(ray.exceptions.TaskCancelledError):
            ray.get(waits, timeout=WAIT_TIMEOUT)
        jobs.put("order 17")
        assert jobs.get(timeout=WAIT_TIMEOUT) == "order 17"


def test_lock_and_job_are_released_if_leader_and_holder_die_together(coord: rayraft.Handle) -> None:
    rayraft.Queue(coord, "jobs").put("a")
    task = take_and_stay.remote(coord)
    pid = rayraft.Queue(coord, "pids").get(timeout=WAIT_TIMEOUT)
    signal_node(coord, coord.cluster.leader())
    kill(pid)
    with rayraft.Lock(coord, "nightly"), rayraft.Queue(coord, "jobs").take(timeout=WAIT_TIMEOUT) as job:
        assert job.value == "a"
    with pytest.raises(ray.exceptions.RayError):
        ray.get(task)


def test_restarted_group_releases_only_the_locks_of_dead_processes(start_group: Start) -> None:
    """Its nodes were away when the process ended."""
    coord = start_group(rayraft.Coordinator, "back", nodes=1)
    keeper = ray.remote(num_cpus=0)(Keeper).remote()
    ray.get(keeper.hold.remote(coord))
    rayraft.Queue(coord, "jobs").put("a")
    task = take_and_stay.remote(coord)
    pid = rayraft.Queue(coord, "pids").get(timeout=WAIT_TIMEOUT)
    coord.cluster.shutdown()
    kill(pid)
    with pytest.raises(ray.exceptions.RayError):
        ray.get(task)
    coord = start_group(rayraft.Coordinator, "back", nodes=1)
    with rayraft.Lock(coord, "nightly"):
        assert rayraft.Queue(coord, "jobs").take(timeout=WAIT_TIMEOUT).value == "a"
    assert rayraft.Lock(coord, "kept").acquire(blocking=False) is None
    assert ray.get(keeper.holds.remote())


def test_a_watch_misses_nothing_when_leaders_die(start_group: Start) -> None:
    kv = start_group(rayraft.KeyValue, "kv")
    watch = rayraft.watch(kv, "n", old=True)
    kv.put("n", -1)
    assert watch.next(WAIT_TIMEOUT).value == -1
    for number in range(60):
        kv.put("n", number)
        if number in (20, 40):
            signal_node(kv, kv.cluster.leader())
    kv.delete("n")
    assert [watch.next(WAIT_TIMEOUT).value for _ in range(61)] == [*range(60), 59]


def test_lock_cli_excludes_others_and_stops_its_job_when_killed(coord: rayraft.Handle) -> None:
    shown = "import os, time; print(os.environ['RAYRAFT_FENCE'], os.getpid(), flush=True); time.sleep(1000)"
    shown = f"import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); {shown}"
    command = [sys.executable, "-m", "rayraft.cli", "lock", "--address", ray.get_runtime_context().gcs_address]
    job = ["sh", "-c", '"$@"; echo done', "sh", sys.executable, "-c", shown]
    lock = rayraft.Lock(coord, "nightly")
    with subprocess.Popen([*command, "coord", "nightly", "--", *job], stdout=subprocess.PIPE, text=True) as holder:
        try:
            assert holder.stdout is not None
            fence, child = holder.stdout.readline().split()
            assert fence.startswith("coord/lock/nightly:")
            listed = invoke("locks", "coord", "--json").stdout
            guard = json.loads(listed)["lock/nightly"]["holding"][0]["process"].split("/")[1]
            assert f"PPid:\t{holder.pid}\n" in Path(f"/proc/{guard}/status").read_text()
            assert lock.acquire(blocking=False) is None
        finally:
            holder.kill()
        with lock:
            assert not Path(f"/proc/{child}").exists()


def test_closed_connection_does_not_release_the_lock_of_a_live_process(coord: rayraft.Handle) -> None:
    found = {
        "program": keep_over_a_break(coord, "program"),
        "task": ray.get(ray.remote(num_cpus=0)(keep_over_a_break).remote(coord, "task")),
    }
    for lost, holders, process in found.values():
        assert (lost, holders) == (False, [process]), found


def test_process_liveness_is_queried_on_the_machine_of_the_process(coord: rayraft.Handle) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", "import rayraft.client.process.identity as i; print(i.this_process())"],
        stdout=subprocess.PIPE,
        text=True,
    ) as child:
        dead = child.communicate()[0].strip()
    assert process_state(dead) is ProcessState.EXITED
    me = rayraft.this_process()
    elsewhere = f"elsewhere/1/{'0' * 12}"
    expected = {dead: True, me: False}

    def is_answered(nodes: Iterable[int]) -> bool:
        """A slow machine leaves the status unknown, and the failure detector asks again."""
        exited = query_process_exits("coord", nodes, [dead, me, elsewhere])
        assert exited in ({}, expected)
        return exited == expected

    for nodes in (coord.cluster.nodes, ()):  # without a node there, one of Ray's workers looks
        until(partial(is_answered, nodes), what="the exit statuses")
