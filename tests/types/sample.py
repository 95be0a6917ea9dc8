"""A program for type checkers, which is never run. Exactly the lines marked ``# wrong`` are errors."""

import asyncio
from datetime import timedelta
from typing import Any, TypeVar, assert_type

import ray

import rayraft
from rayraft.testing import Sandbox

Item = TypeVar("Item")


class Plain:
    @rayraft.command
    def add(self, title: str, priority: int = 0) -> int:
        return priority


class Jobs(rayraft.Replicated):
    def __init__(self) -> None:
        super().__init__()
        self.name = "jobs"
        self.titles: list[str] = []

    @rayraft.command
    def add(self, title: str, *, priority: int = 0) -> int:
        self.titles.append(title)
        rayraft.after(60, self.remove, title)
        return len(self.list())

    @rayraft.command(atomic=True, key="title")
    def remove(self, title: str) -> bool:
        return True

    @rayraft.query
    def list(self) -> tuple[str, ...]:
        return tuple(self.titles)

    @rayraft.query(merge=sum)
    def count(self) -> int:
        return len(self.titles)

    @rayraft.query
    def first_or(self, default: Item) -> str | Item:
        return self.titles[0] if self.titles else default


class UrgentJobs(Jobs):
    @rayraft.command
    def add(self, title: str, *, priority: int = 9) -> int:
        return super().add(title, priority=priority)


class Store(rayraft.KeyValue):
    @rayraft.query
    def is_empty(self) -> bool:
        return not self.count()


@ray.remote
class Actor:
    @rayraft.command
    def add(self) -> int:
        return 1


@ray.remote(num_cpus=1)
class ActorWithOptions:
    @rayraft.command
    def add(self) -> int:
        return 1


async def calls() -> None:
    jobs = rayraft.start(Jobs, name="jobs", data_dir="data")
    assert_type(jobs.add("a", priority=1), int)
    assert_type(jobs.remove(title="a"), bool)
    assert_type(jobs.count(), int)
    assert_type(jobs.first_or(None), str | None)
    assert_type(jobs.add.remote("a"), rayraft.Result[int])
    assert_type(jobs.add.remote("a").result(timeout=1), int)
    assert_type(await jobs.list.remote(), tuple[str, ...])
    assert_type((await asyncio.gather(jobs.add.remote("a"), jobs.remove.remote("a")))[1], bool)
    assert_type(Jobs.add(Jobs(), "a"), int)
    jobs.add(1)  # wrong
    jobs.add()  # wrong
    jobs.remove("a", "b")  # wrong
    jobs.add.remote("a", urgency=1)  # wrong
    jobs.ad("a")  # wrong
    jobs.add.remote("a").get()  # wrong
    await jobs.add("a")  # wrong
    jobs["a"]  # wrong


def members_of_a_handle() -> None:
    with rayraft.connect("jobs", Jobs) as jobs:
        cluster: rayraft.Cluster = jobs.cluster
        assert_type(cluster.name, str)
        assert_type(jobs.cluster.upgrade(UrgentJobs), int)
        assert_type(jobs.cluster.groups[0], rayraft.Cluster)
        assert_type(jobs.options(timeout=1, chunked=True).add("a"), int)
        assert_type(jobs.batch(), rayraft.Batch)
        rayraft.watch(jobs, "a")
        jobs.cluster.scale("five")  # wrong
        jobs.cluster.shut_down()  # wrong
        jobs.options(time_limit=1)  # wrong


def classes_without_the_base() -> None:
    plain = rayraft.start(Plain, name="plain", data_dir="data")
    assert_type(plain.add.remote("a").result(), int)
    plain.add(1)  # wrong
    assert isinstance(plain, rayraft.Handle)
    assert_type(plain.cluster.upgrade(Actor), int)
    assert_type(plain.add("a"), int)
    assert_type(rayraft.start(Actor, name="actor", data_dir="data").add(), int)
    assert_type(rayraft.connect("actor", Actor).add.remote().result(), int)
    assert_type(rayraft.connect("actor", ActorWithOptions).add(), int)
    rayraft.check_determinism(Actor, [])


class Undecorated:
    def add(self, title: str) -> int:
        return len(title)


async def a_class_without_decorators() -> None:
    handle = rayraft.start(Undecorated, name="undecorated", data_dir="data")
    assert_type(handle.add("a"), int)
    await handle.add("a")  # wrong
    assert isinstance(handle, rayraft.Handle)
    assert_type(handle.cluster.upgrade(Undecorated), int)
    assert_type(handle.options(timeout=1).add("a"), int)
    assert_type(handle.batch(), rayraft.Batch)
    handle.add(1)  # wrong
    await handle.add("a")  # wrong


def classes_of_rayraft() -> None:
    store = rayraft.start(rayraft.KeyValue, name="kv", data_dir="data")
    assert_type(store.contains("a"), bool)
    store.put(1, 2)  # wrong
    store.cluster.shutdown()
    assert_type(rayraft.connect("kv", Store).options(read="lease").is_empty(), bool)
    rayraft.Lock(rayraft.start(rayraft.Coordinator, name="coord", data_dir="data"), "a")


def timeouts_and_durations(sandbox: Sandbox, coord: rayraft.Handle, hour: timedelta) -> None:
    settings = rayraft.Settings(replace_after=hour, client=rayraft.ClientConfig(linger=hour))
    assert_type(settings.election_timeout, float)
    archive = rayraft.Archive("s3://bucket", retention_days=hour)
    jobs = rayraft.start(Jobs, name="jobs", data_dir="data", settings=settings, archive=archive, timeout=hour)
    assert_type(rayraft.connect("jobs", Jobs, timeout=hour).count(), int)
    assert_type(sandbox.start(Jobs, timeout=hour).count(), int)
    assert_type(jobs.options(timeout=hour, chunked=True).add.remote("a").result(timeout=hour), int)
    assert_type(jobs.cluster.upgrade(UrgentJobs, ignore_unreachable=True, timeout=hour), int)
    assert_type(rayraft.Lock(coord, "a", ttl=hour).acquire(timeout=hour), rayraft.Held | None)
    assert_type(rayraft.Queue(coord, "a").take(timeout=hour), rayraft.Job)
    rayraft.Queue(coord, "a").get(timeout=hour)
    rayraft.Flow(coord, "a").options(timeout=hour).result(timeout=hour)
    rayraft.sleep(hour)
    jobs.options(timeout="soon")  # wrong
    rayraft.Lock(coord, "a").acquire(timeout="soon")  # wrong
    rayraft.Settings(snapshot_entries=hour)  # wrong


def state_on_disk() -> None:
    counts = rayraft.DiskDict[str, int]()
    assert_type(counts.get("a"), int | None)
    assert_type(counts.pop("a", 0) + counts["b"], int)
    assert_type(next(counts.irange("a")), str)
    counts["a"] = "one"  # wrong
    assert_type(rayraft.start(rayraft.DiskKeyValue, name="kv", data_dir="data").contains("a"), bool)


def without_a_class(result: rayraft.Result) -> None:
    handle = rayraft.connect("jobs")
    assert_type(handle.anything(1), Any)
    assert_type(handle.anything.remote(1).result(), Any)
    assert_type(result.result(), Any)
    handle.cluster.scale("five")  # wrong


def in_a_test(sandbox: Sandbox) -> None:
    assert_type(sandbox.start(Jobs).add("a"), int)
    assert_type(sandbox.connect("Jobs", Jobs).count(), int)
    sandbox.start(Plain).add(1)  # wrong


def handles_and_results_from_every_source(sandbox: Sandbox, jobs: Jobs, store: rayraft.KeyValue) -> None:
    handles: list[rayraft.Handle] = [jobs, store, rayraft.connect("jobs"), sandbox.connect("jobs")]
    handles.append(rayraft.restore("backup", name="jobs", data_dir="data").options(read="lease"))
    handles.append(rayraft.start(rayraft.Coordinator, name="coord", data_dir="data"))
    store = rayraft.start(rayraft.DiskKeyValue, name="kv", data_dir="data")
    handles[0].cluster.scale("five")  # wrong
    assert_type(store.contains.remote("a"), rayraft.Result[bool])
    assert_type(handles[0].anything.remote(), rayraft.Result[Any])
    with jobs.batch() as batch:
        assert_type(batch.add("a"), rayraft.Result[Any])
    results = [jobs.add.remote("a")]
    assert_type(rayraft.get(results), list[int])
    assert_type(results[0].done() or results[0].failed, bool)
    rayraft.wait_ready(results)


def is_result(value: object) -> bool:
    return isinstance(value, rayraft.Result)
