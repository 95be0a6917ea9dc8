"""A client whose cluster runs another Python version. Both run on this one here, and the endpoints claim otherwise."""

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
from rayraft.errors import BadCall, Unreadable
from rayraft.machine.calls import encode_call
from rayraft.machine.pickling.portable import THIS_PYTHON
from rayraft.machine.sharding.routes import Route
from tests.client.other_python import BOTH_VERSIONS, OTHER, gateway_to, outside
from tests.client.support import WAIT_TIMEOUT
from tests.coordination.support import Solo, solo
from tests.sharding.support import spread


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


def test_results_and_exceptions_with_code_are_loaded(box: Solo) -> None:
    handle = outside(box)
    assert handle.add_function()() == 1
    with pytest.raises(Exception, match="the balance is too low") as raised:
        handle.fail(False)
    assert raised.value.amount() == 5


# --- queues -----------------------------------------------------------------------------------------------------------


def test_enqueuing_a_job_with_pickled_code_from_another_python_version_is_rejected(coordinator: Solo) -> None:
    jobs = rayraft.Queue(outside(coordinator), "jobs")
    with pytest.raises(BadCall, match=BOTH_VERSIONS):
        jobs.put_many([1, local_instance()])
    assert jobs.qsize() == 0


# --- routes -----------------------------------------------------------------------------------------------------------


def test_missing_module_of_a_shard_merge_function_raises_only_when_results_are_merged() -> None:
    data = pickle.dumps({"top": Route((), merge=local_instance)}).replace(b"tests.client", b"tests.absent")
    with pytest.raises(Unreadable, match="merge function"):
        load_routes(data)["top"].merge_results("top", [1, 2], (), {})
