"""A client whose cluster runs another Python version. Both run on this one here, and the endpoints claim otherwise."""

import asyncio
import enum
import pickle
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import cloudpickle
import pytest

import rayraft
from rayraft.client.durability import archived_client
from rayraft.client.other_python import load_routes
from rayraft.errors import BadCall, CommandFailed, Unreadable
from rayraft.machine.calls import encode_call
from rayraft.machine.pickling.by_value import pickling_by_value
from rayraft.machine.pickling.portable import THIS_PYTHON
from rayraft.machine.sharding.routes import Route
from tests.client.other_python import BOTH_VERSIONS, OTHER, gateway_to, no_code_is_built, outside
from tests.client.support import WAIT_TIMEOUT
from tests.coordination.support import Solo, Thread, solo
from tests.sharding.support import spread
from tests.support import until


class Color(enum.Enum):
    RED = 1


@dataclass(frozen=True, slots=True)
class Order:
    color: Color
    note: Any = None

    def describe(self) -> str:
        return f"{self.color} {self.note}"


def local_instance() -> Any:
    class Point:
        def norm(self) -> int:
            return 0

    return Point()


class NestedPickle:
    def __reduce__(self) -> Any:
        return pickle.loads, (cloudpickle.dumps(lambda: 1),)


class Box:
    def __init__(self) -> None:
        self.items: list[Any] = []

    @rayraft.command
    def add(self, item: Any) -> Any:
        self.items.append(item)
        return item

    @rayraft.command
    def add_function(self) -> Any:
        return self.add(lambda: 1)

    @rayraft.command
    def fail(self, importable: bool) -> None:
        class Overdrawn(Exception):
            def amount(self) -> Any:
                return self.args[1]

        raise KeyError("no such account") if importable else Overdrawn("the balance is too low", 5)

    @rayraft.query
    def count(self, _: Any = None) -> int:
        return len(self.items)


@pytest.fixture
def box() -> Iterator[Solo]:
    with solo(Box) as group:
        yield group


@pytest.fixture
def store() -> Iterator[Solo]:
    with solo(rayraft.KeyValue) as group:
        yield group


@pytest.fixture
def coordinator() -> Iterator[Solo]:
    with solo() as group:
        yield group


CODE = {
    "lambda": (lambda: lambda: 1, r"the function tests\.client\.test_other_python\.<lambda>"),
    "instance": (local_instance, r"the class tests\.client\.test_other_python\.Point"),
    "enum": (lambda: enum.Enum("Size", "S M").S, r"the class \S+\.Size"),  # type: ignore[attr-defined]
    "attribute": (lambda: [Order(Color.RED, {"key": partial(lambda: 1)})], "the function"),
    "code": (lambda: local_instance.__code__, "a code object"),
    "nested pickle": (NestedPickle, "the function"),
}
WAYS_TO_SEND: dict[str, Callable[[Any, Any], Any]] = {
    "command": lambda kv, value: kv.put("key", value),
    "remote": lambda kv, value: kv.put.remote("key", value),
    "keyword": lambda kv, value: kv.put("key", value=value),
    "many": lambda kv, value: kv.put_many({"plain": 1, "key": value}),
    "query": lambda kv, value: kv.get("key", value),
    "fenced": lambda kv, value: kv.options(fence="lock:1").put("key", value),
    "traced": lambda kv, value: kv.options(trace=print).put("key", value),
    "transaction": lambda kv, value: rayraft.transaction(lambda view: view.put("key", value))(kv),
}


@pytest.mark.parametrize("way", WAYS_TO_SEND)
def test_call_containing_pickled_code_is_rejected_before_it_is_logged(store: Solo, way: str) -> None:
    kv = outside(store)
    kv.put("first", 1)
    logged = store.do(lambda: store._log.last_index)
    for make, name in CODE.values():
        with pytest.raises(BadCall, match=f"{name}.*{BOTH_VERSIONS}.*module that both sides can import"):
            WAYS_TO_SEND[way](kv, make())
    assert store.do(lambda: store._log.last_index) == logged


def test_whole_batch_is_rejected_if_one_call_contains_pickled_code(box: Solo) -> None:
    handle = outside(box)
    with pytest.raises(BadCall, match=BOTH_VERSIONS), handle.batch() as batch:
        first, _ = batch.add(1), batch.add(lambda: 1)
    with pytest.raises(BadCall, match=BOTH_VERSIONS):
        first.result()
    assert handle.count() == 0


def test_multi_shard_call_containing_pickled_code_is_sent_to_no_shard() -> None:
    with spread(1, 2) as shards:
        for group in shards.groups:
            group.gateway = gateway_to(OTHER)
        diary, people = shards.handle().options(chunked=True), [f"person {number}" for number in range(8)]
        for last in people:
            notes = dict.fromkeys(people, 1) | {last: lambda: 1}
            with pytest.raises(BadCall, match=BOTH_VERSIONS):
                diary.note_all(notes)
            with pytest.raises(BadCall, match=BOTH_VERSIONS), diary.batch() as batch:
                [*map(batch.note, notes, notes.values())]
        assert diary.count() == 0
        diary.close()


def test_client_with_archive_durability_refuses_to_send_code_to_another_python_version(box: Solo) -> None:
    box.gateway = gateway_to(OTHER)
    client, _held = box.connect()._access.client(WAIT_TIMEOUT)
    with pytest.raises(BadCall, match=BOTH_VERSIONS):
        archived_client(client).send(encode_call("add", (lambda: 1,), {}), WAIT_TIMEOUT)


def test_queued_call_with_pickled_code_is_rejected_if_the_cluster_changes_python_version(box: Solo) -> None:
    box.gateway = gateway_to(THIS_PYTHON)
    handle = box.connect()
    box.be_silent()  # the calls wait for their session
    results = [handle.add.remote(item) for item in (1, lambda: 1, 2)]
    box.gateway.python = OTHER
    box.answer_again()
    with pytest.raises(BadCall, match=BOTH_VERSIONS):
        results[1].result()
    assert (results[0].result(), results[2].result(), box.object.items) == (1, 2, [1, 2])


def test_importable_classes_and_pickled_bytes_work_across_python_versions(box: Solo, store: Solo) -> None:
    pickled = cloudpickle.dumps((local_instance(), lambda: 1))
    for value in (Order(Color.RED), local_instance, pickled, Order(Color.RED, pickled), ["CodeType", {pickled}]):
        assert outside(box).add(value) == value
        kv = outside(store)
        kv.put("key", value)
        assert kv.get("key") == value


def test_pickled_code_is_accepted_when_python_versions_match(box: Solo) -> None:
    assert outside(box, THIS_PYTHON).add(lambda: 7)() == 7


def test_result_containing_code_pickled_by_another_python_version_raises_unreadable(box: Solo) -> None:
    handle = outside(box)

    async def add() -> None:
        await handle.add_function.remote()

    for call in (handle.add_function, lambda: asyncio.run(add())):
        with no_code_is_built(), pytest.raises(Unreadable, match=f"command took effect.*<lambda>.*{BOTH_VERSIONS}"):
            call()
    with handle.batch(return_exceptions=True) as batch:
        _, other = batch.add_function(), batch.add(Order(Color.RED))
    assert (other.result(), handle.count()) == (Order(Color.RED), 4)


@pytest.mark.parametrize("kind", CODE)
def test_reading_a_value_with_code_pickled_by_another_python_version_raises_unreadable(store: Solo, kind: str) -> None:
    make, name = CODE[kind]
    store.connect().put("key", make())
    kv = outside(store)
    for read in (partial(kv.get, "key"), kv.scan, rayraft.watch(kv).next):
        with no_code_is_built(), pytest.raises(Unreadable, match=f"^the (query's result|watched state).*{name}"):
            read()


def test_class_pickled_by_value_on_another_python_version_is_imported_by_name_instead(store: Solo) -> None:
    with pickling_by_value([__name__]):
        store.connect().put_many({"plain": Order(Color.RED), "method": Order(Color.RED, Order.describe)})
    kv = outside(store)
    with no_code_is_built():
        assert (kv.get("plain"), kv.get_many(["plain"])) == (Order(Color.RED), {"plain": Order(Color.RED)})
        with pytest.raises(Unreadable, match=BOTH_VERSIONS):
            kv.get("method")


def test_remote_exceptions_stay_readable_across_python_versions(box: Solo) -> None:
    handle = outside(box)
    with no_code_is_built(), pytest.raises(CommandFailed, match=r"^Overdrawn: the balance is too low, 5"):
        handle.fail(False)
    with pytest.raises(KeyError, match="no such account"):
        handle.fail(True)


def test_watch_continues_after_an_event_with_code_pickled_by_another_python_version(store: Solo) -> None:
    inside, changes = store.connect(), rayraft.watch(outside(store))
    inside.put("first", 1)
    assert changes.next(WAIT_TIMEOUT).key == "first"
    inside.put_many({"code": lambda: 1, "plain": Order(Color.RED)})
    with no_code_is_built(), pytest.raises(Unreadable, match=f"the value of 'code'.*{BOTH_VERSIONS}"):
        changes.next(WAIT_TIMEOUT)
    assert changes.next(WAIT_TIMEOUT).value == Order(Color.RED)


# --- queues -----------------------------------------------------------------------------------------------------------


def test_enqueuing_a_job_with_pickled_code_from_another_python_version_is_rejected(coordinator: Solo) -> None:
    jobs = rayraft.Queue(outside(coordinator), "jobs")
    with pytest.raises(BadCall, match=BOTH_VERSIONS):
        jobs.put_many([1, local_instance()])
    assert jobs.qsize() == 0


@pytest.mark.parametrize("arrival", ["reply", "event", "resync", "prefetch"])
def test_job_with_pickled_code_stays_queued_if_the_consumer_runs_another_python_version(
    coordinator: Solo, arrival: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayraft.coordination.tasks.PREFETCH_SECONDS", float("inf") if arrival == "prefetch" else 0)
    inside, handle = rayraft.Queue(coordinator.connect(), "jobs"), outside(coordinator)
    jobs = rayraft.Queue(handle, "jobs", attempts=1)
    if arrival in ("reply", "prefetch"):
        inside.put_many(["plain", lambda: 7])
        with jobs.take() as job:
            assert job.value == "plain"
    taking = Thread(jobs.get)
    if arrival in ("event", "resync"):
        until(lambda: handle._access.mailbox and handle._access.mailbox._live_waiters())
        mailbox = handle._access.mailbox
        until(lambda: mailbox._live_waiters()[0].pending_response)
        if arrival == "resync":
            monkeypatch.setattr(mailbox, "_decode_event", lambda _: ("", None))
            _lock = rayraft.Lock(handle, "other ticket").acquire()
        inside.put(lambda: 7)
        if arrival == "resync":
            mailbox._resync_tickets()
    with pytest.raises(Unreadable, match=f"{BOTH_VERSIONS}.*The job stays in 'jobs'"):
        taking.result()
    with inside.take(timeout=WAIT_TIMEOUT) as job:
        assert (job.value(), job.attempt) == (7, 1)


# --- routes -----------------------------------------------------------------------------------------------------------


def test_shard_merge_function_fails_on_another_python_version_only_if_pickled_by_value() -> None:
    routes = {"get": Route(("key",), "key"), "count": Route((), merge=sum), "top": Route((), merge=lambda _: 1)}
    data = cloudpickle.dumps(routes)
    assert load_routes(data, THIS_PYTHON)["top"].merge_results("top", [1, 2], (), {}) == 1
    with no_code_is_built():
        loaded = load_routes(data, OTHER)
    assert (loaded["get"], loaded["count"]) == (routes["get"], routes["count"])
    with pytest.raises(Unreadable, match=rf"top\(\) ran on 2 shards.*{BOTH_VERSIONS}"):
        loaded["top"].merge_results("top", [1, 2], (), {})


@pytest.mark.parametrize("python", [THIS_PYTHON, OTHER])
def test_missing_module_of_a_shard_merge_function_raises_only_when_results_are_merged(python: tuple[int, int]) -> None:
    data = pickle.dumps({"top": Route((), merge=local_instance)}).replace(b"tests.client", b"tests.absent")
    with pytest.raises(Unreadable, match="merge function"):
        load_routes(data, python)["top"].merge_results("top", [1, 2], (), {})
