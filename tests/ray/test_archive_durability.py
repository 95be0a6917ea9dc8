"""Replies through a handle with ``durability="archive"`` survive the loss of all nodes and their disks."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.archive.chain import Chain
from rayraft.archive.ownership import take_over
from rayraft.archive.urls import open_bucket
from rayraft.client.identity import has_exited, process_name
from rayraft.client.waiting import run_in_thread
from rayraft.errors import ArchiveFenced, BadConfiguration
from rayraft.ray.names import NAMESPACE, actor_names
from rayraft.storage.identity import new_cluster_id
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.long]
WAIT_TIMEOUT = 90.0
Start = Callable[..., Any]


@pytest.fixture
def start_archived(start_group: Start, tmp_path: Path) -> Start:
    """Return a function that starts a group on empty disks. Regular uploads are too rare to hide a premature reply."""
    numbers = itertools.count()

    def start(machine: type, name: str, **options: Any) -> Any:
        archive = rayraft.Archive(tmp_path / "archive", interval_s=5.0)
        data_dir = tmp_path / f"disks-{next(numbers)}"
        return start_group(machine, name, nodes=1, data_dir=data_dir, archive=archive, takeover=True, **options)

    return start


def destroy(name: str) -> None:
    """Kill all actors of a group, without a final upload."""

    def actors() -> list[str]:
        return [each for each in actor_names() if each.startswith((f"{name}:", f"{name}#"))]

    handles = [ray.get_actor(each, namespace=NAMESPACE) for each in actors()]
    assert handles
    pids = [ray._private.state.actors(each._actor_id.hex())["Pid"] for each in handles]
    processes = [process_name(pid) for pid in pids if pid]
    for each in handles:
        ray.kill(each)
    # Ray frees the names first. Until the processes have exited, a worker can still run a step and record it.
    until(lambda: not actors() and all(map(has_exited, processes)))


@ray.remote(num_cpus=0)
def put_in_task(kv: Any, key: str) -> None:
    kv.put(key, 1)


def test_commands_with_archive_durability_survive_losing_all_disks(start_archived: Start) -> None:
    kv = start_archived(rayraft.KeyValue, "durable").options(durability="archive")
    changes, traces = rayraft.watch(kv, key="watched"), list[Any]()
    with ThreadPoolExecutor(16) as pool:
        assert sorted(pool.map(kv.increment, ["n"] * 64)) == [*range(1, 65)]
    assert [each.result() for each in [kv.increment.remote("n") for _ in range(5000)]][-1] == 5064
    with kv.batch() as batch:
        batch.put("batch", 1)
    rayraft.transaction(lambda view: view.put("transaction", view["batch"]))(kv)
    kv.options(trace=traces.append, fence="lock:1").put("traced", 1)
    kv.put("large", large := bytes(6 << 20))
    assert kv.get("large") == large
    ray.get(put_in_task.remote(kv, "task"))
    kv.options(durability="quorum").put("watched", 1)
    assert changes.next(WAIT_TIMEOUT).value == 1
    destroy("durable")
    kv.close()
    restored = start_archived(rayraft.KeyValue, "durable")
    assert [restored.get(key) for key in ("n", "batch", "transaction", "traced", "task", "watched")] == [5064, *[1] * 5]
    assert len(traces) == 1


def test_archive_durability_is_rejected_until_an_archive_is_configured(start_group: Start, tmp_path: Path) -> None:
    coord = start_group(rayraft.Coordinator, "late", nodes=1).options(durability="archive")
    lock, jobs = rayraft.Lock(coord, "lock"), rayraft.Queue(coord, "jobs")
    for call in (lock.acquire, jobs.qsize, lambda: coord.withdraw("nobody#1")):
        with pytest.raises(BadConfiguration, match="archive"):
            call()
    start_group(rayraft.Coordinator, "late", nodes=1, archive=tmp_path / "archive")
    with lock:
        assert jobs.put("job")
    assert not lock.locked()


def test_shards_that_are_added_later_archive_before_replying(start_archived: Start) -> None:
    kv = start_archived(rayraft.KeyValue, "sharded", shards=2).options(durability="archive", in_parts=True)
    keys = [f"key {number}" for number in range(30)]
    kv.put(keys[0], 0)
    kv.cluster.reshard(3)
    assert [each.result() for each in [kv.increment.remote(key) for key in keys]] == [1] * len(keys)
    ray.get(put_in_task.remote(kv, "task"))
    destroy("sharded")
    kv.close()
    restored = start_archived(rayraft.KeyValue, "sharded")
    assert [restored.get(key) for key in (*keys, "task")] == [1] * (len(keys) + 1)


def test_jobs_and_workflow_steps_are_not_repeated_after_a_restore(start_archived: Start, tmp_path: Path) -> None:
    effects, gate = tmp_path / "effects", tmp_path / "gate"

    @rayraft.step
    def effect(name: str) -> None:
        with effects.open("a") as file:
            file.write(f"{name}\n")

    @rayraft.step
    def wait_for_gate(name: str) -> None:
        import time

        (tmp_path / name).touch()
        while not (gate.exists() and name in gate.read_text()):
            time.sleep(0.01)

    def workflow() -> str:
        for name in ("first", "second"):
            effect(name)
            wait_for_gate(name)
        return "done"

    coord = start_archived(rayraft.Coordinator, "work").options(durability="archive")
    jobs = rayraft.Queue(coord, "jobs")
    jobs.put_many(["a", "b"])
    with jobs.take() as job:
        assert job.value == "a"
    held: Any = rayraft.Lock(coord, "lock").acquire()
    rayraft.Flow(coord, "run", workflow).start()
    for name in ("first", "second"):  # the second step runs in workers that `start` has created
        until((tmp_path / name).exists)
        destroy("work")
        coord.close()
        gate.write_text("first" if name == "first" else "first second")
        coord = start_archived(rayraft.Coordinator, "work")
    assert rayraft.Flow(coord, "run").result(WAIT_TIMEOUT) == "done"
    assert effects.read_text().split() == ["first", "second"]
    assert rayraft.Queue(coord, "jobs").get(timeout=WAIT_TIMEOUT) == "b"
    assert held.lost.is_set()


def test_archive_takeover_by_another_cluster_fails_blocked_calls_and_revokes_held_locks(
    start_archived: Start, tmp_path: Path
) -> None:
    ordinary = start_archived(rayraft.Coordinator, "fenced")
    handles = ordinary, ordinary.options(durability="archive")
    locks = [rayraft.Lock(handle, f"lock {number}") for number, handle in enumerate(handles)]
    held: list[Any] = [lock.acquire() for lock in locks]
    waiting = [run_in_thread(lock.acquire) for lock in locks]
    waiting += [run_in_thread(rayraft.Queue(handle, "jobs").take) for handle in handles]
    waiting += [run_in_thread(rayraft.Election(handle, "election").changes().next) for handle in handles]
    until(lambda: all(lock.waiting() for lock in locks))
    chain = Chain(open_bucket(str(tmp_path / "archive")))
    until(lambda: (head := chain.head()) and take_over(chain, head, new_cluster_id(), nonce=1))
    for handle in reversed(handles):  # the first upload reveals the takeover
        with pytest.raises(ArchiveFenced):
            handle.withdraw("nobody#1")
    assert [type(each.exception(WAIT_TIMEOUT)) for each in waiting] == [ArchiveFenced] * len(waiting)
    assert all(each.lost.wait(WAIT_TIMEOUT) for each in held)
