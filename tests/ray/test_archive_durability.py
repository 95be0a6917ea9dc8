"""Replies through a handle with ``durability="archive"`` survive the loss of all nodes and their disks."""

import itertools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.client.process.identity import process_name, process_state
from rayraft.ray.discovery.names import NAMESPACE, actor_names
from rayraft.util.process_state import ProcessState
from tests.support import until

pytestmark = pytest.mark.cluster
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
    until(lambda: not actors() and all(process_state(each) is ProcessState.EXITED for each in processes))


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


class Slots:
    def __init__(self) -> None:
        self.free = {f"slot-{number}" for number in range(100)}

    @rayraft.command
    def take(self) -> str:
        return self.free.pop()

    @rayraft.query
    def remaining(self) -> set[str]:
        return self.free


def test_results_that_no_replay_reproduces_survive_losing_all_disks(start_archived: Start) -> None:
    slots = start_archived(Slots, "slots").options(durability="archive")
    taken = {slots.take() for _ in range(3)}
    destroy("slots")
    slots.close()
    assert start_archived(Slots, "slots").remaining() == Slots().free - taken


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
