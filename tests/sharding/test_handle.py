"""A handle of an object that is spread over groups sends each call where its keys are."""

import asyncio
import math
import pickle
from itertools import chain
from typing import Any
from unittest.mock import Mock

import pytest

import rayraft
from rayraft.client.client import Client
from rayraft.client.handle import Handle
from rayraft.errors import BadCall, BadConfiguration, ClientClosed, CommandTimeout
from rayraft.machine.api.decorators import marked_methods, method_route
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.sharding.routes import HASH_SLOT_COUNT, Route, initial_shard_for_key, slot_for_key
from rayraft.machine.sharding.shard import Elsewhere
from rayraft.ray.sharding.cluster import check_routes
from rayraft.sharding.handle import ShardedHandle, ShardedMethod, ShardedObject
from rayraft.sharding.router import Routing
from tests.client.support import Store, access_to

SHARDS = 4
KEYS = [f"key-{number}" for number in range(40)]


@pytest.fixture
def stores() -> list[Store]:
    return [Store() for _ in range(SHARDS)]


@pytest.fixture
def kv(stores: list[Store]) -> ShardedHandle:
    handles = [Handle(access_to(Client(store.endpoints)), store) for store in stores]
    spread = ShardedObject("kv", Store.commands, Store.queries, check_routes(KeyValue, SHARDS), str)
    return ShardedHandle(handles, spread)


def held(store: Store) -> set[str]:
    return set(store.log.machine.machine._object._data)  # type: ignore[attr-defined]


def test_each_key_is_stored_in_exactly_one_shard_and_no_shard_is_empty(kv: ShardedHandle, stores: list[Store]) -> None:
    for number, key in enumerate(KEYS):
        kv.put(key, number)
    for number, store in enumerate(stores):
        assert held(store) == {key for key in KEYS if initial_shard_for_key(key, SHARDS) == number} != set()
    assert [kv.get(key) for key in KEYS] == list(range(len(KEYS)))
    assert kv.get(key=KEYS[3]) == 3
    assert kv.increment.remote(KEYS[3], by=2).result() == 5


def test_multi_shard_queries_merge_their_results(kv: ShardedHandle) -> None:
    kv.options(chunked=True).put_many(dict.fromkeys(KEYS, 0))
    assert kv.count() == len(KEYS)
    assert [key for key, _ in kv.scan()] == sorted(KEYS)
    assert [key for key, _ in kv.scan("key-1", limit=3)] == ["key-1", "key-10", "key-11"]
    assert [key for key, _ in kv.scan("key-1", 2, "key-10")] == ["key-11", "key-12"]
    assert kv.get_many([*KEYS[:9], "unknown"]) == dict.fromkeys(KEYS[:9], 0)
    assert kv.get_many([]) == {}


def test_a_call_to_all_shards_times_out_if_one_keeps_refusing_it(
    kv: ShardedHandle, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ShardedMethod, "_method", Mock(side_effect=Elsewhere))
    monkeypatch.setattr(kv._router, "wait_for_table", lambda *_: None)
    with pytest.raises(CommandTimeout, match="the shards disagree") as raised:
        kv.options(timeout=0.01).count()
    assert raised.value.outcome_known


def test_wait_for_the_routing_table_lasts_as_long_as_the_call_allows(
    kv: ShardedHandle, monkeypatch: pytest.MonkeyPatch
) -> None:
    router, silence = kv._router, CommandTimeout("no reply")
    monkeypatch.setattr(router, "fetch_table", Mock(side_effect=[silence, router.table, silence]))
    assert router.wait_for_table(lambda _: True, math.inf) is router.table
    with pytest.raises(CommandTimeout, match="shard 0 did not reply") as raised:
        router.wait_for_table(lambda _: True, -1)
    assert raised.value.outcome_known


def test_call_to_a_closed_shard_handle_retries_with_the_new_routing(
    kv: ShardedHandle, stores: list[Store], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another thread has followed the keys, and closed the handle of the group, since this call began."""
    kv.options(chunked=True).put_many(dict.fromkeys(KEYS, 0))
    router, known = kv._router, kv._router.routing
    newer = tuple(Handle(access_to(Client(store.endpoints)), store) for store in stores)
    find = router.client

    def find_closed(handle: Handle) -> Client:
        if handle is known.handles[2] and router.routing is known:
            router.routing = Routing(known.shard_by_slot, newer)
            handle.close()
        return find(handle)

    monkeypatch.setattr(router, "client", find_closed)
    assert kv.count() == len(KEYS)
    kv.close()
    with pytest.raises(ClientClosed):
        kv.count()


def test_write_spanning_several_shards_is_rejected_without_the_chunked_option(
    kv: ShardedHandle, stores: list[Store]
) -> None:
    with pytest.raises(BadCall, match=r"put_many: its keys are in 4 shards.*common \{tag\}.*chunked=True"):
        kv.put_many(dict.fromkeys(KEYS, 0))
    batch = kv.batch().__enter__()
    for key in KEYS:
        batch.put(key, 0)
    with pytest.raises(BadCall, match="a batch: its keys are in 4 shards"):
        batch.__exit__(None, None, None)
    assert not any(held(store) for store in stores), "nothing was sent"
    kv.put_many({"{ann}/name": "Ann", "{ann}/age": 7})
    with kv.batch() as batch:
        batch.increment("{ann}/age")
        batch.delete("{ann}/name")
    assert batch.results == [8, True]
    with kv.options(chunked=True).batch() as batch:
        for number, key in enumerate(KEYS):
            batch.increment(key, number)
    assert batch.results == list(range(len(KEYS)))


def test_transaction_works_within_one_shard_and_is_rejected_across_shards(kv: ShardedHandle) -> None:
    @rayraft.transaction
    def move(kv: Any, a: str, b: str) -> int:
        kv[b] = kv.get(b, 0) + kv[a]
        del kv[a]
        return len(kv.scan("{ann}/"))

    kv.put("{ann}/a", 5)
    kv.put(KEYS[0], 5)
    assert move(kv, "{ann}/a", "{ann}/b") == 1
    assert kv.scan("{ann}/") == [("{ann}/b", 5)]
    with pytest.raises(BadCall, match="its keys are in 2 shards, but it requires a single shard"):
        move(
            kv,
            KEYS[0],
            next(key for key in KEYS if initial_shard_for_key(key, SHARDS) != initial_shard_for_key(KEYS[0], SHARDS)),
        )


def test_transaction_that_scans_all_shards_is_rejected(kv: ShardedHandle, stores: list[Store]) -> None:
    @rayraft.transaction
    def count(kv: Any) -> None:
        kv["{ann}/keys"] = len(kv.scan())

    kv.put(KEYS[0], 5)
    with pytest.raises(BadCall, match="commit: its keys are in 4 shards, but it requires a single shard"):
        count(kv)
    assert not any("{ann}/keys" in held(store) for store in stores)


def test_multi_shard_calls_can_be_awaited(kv: ShardedHandle) -> None:
    async def work() -> tuple[int, list[Any]]:
        await asyncio.gather(*(kv.put.remote(key, 1) for key in KEYS))
        return await kv.count.remote(), await kv.scan.remote(limit=1)

    assert asyncio.run(work()) == (len(KEYS), [("key-0", 1)])


def test_unsupported_operations_on_a_sharded_handle_raise_clear_errors(kv: ShardedHandle) -> None:
    with pytest.raises(BadCall, match="has 4 shards, but this operation needs a single shard"):
        rayraft.watch(kv)
    with pytest.raises(BadCall, match="4 shards"):
        rayraft.Lock(kv, "nightly").acquire()
    with pytest.raises(BadCall, match="keys must be a list or a dictionary of keys, not generator"):
        kv.get_many(key for key in KEYS)
    with pytest.raises(AttributeError, match="has no command or query 'pop'"):
        kv.pop("a")


def test_key_to_hash_slot_mapping_is_stable() -> None:
    """Groups have their keys by them, and that is on their disks."""
    assert [slot_for_key(key) for key in ("a", "{a}b", "x{a}", b"a", 1, -5, "ä", "")] == [
        15939, 15939, 15939, 2580, 555, 14193, 12675, 0,
    ]  # fmt: skip
    assert slot_for_key(True) == slot_for_key(1.0) == slot_for_key(1), "they are one key in a dictionary"
    assert slot_for_key("{}a") != slot_for_key("{}b"), "an empty tag is none"
    for shards in (1, 3, 8, 1000):
        assert {slot * shards // HASH_SLOT_COUNT for slot in range(HASH_SLOT_COUNT)} == set(range(shards))


@pytest.mark.parametrize("key", [1.5, None, ("a", 1), ["a"]])
def test_shard_key_of_an_unsupported_type_is_rejected(key: Any) -> None:
    with pytest.raises(BadCall, match="a key must be a string, bytes or an integer"):
        slot_for_key(key)


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"key": "whom"}, "has no argument 'whom' .it has: who, amount"),
        ({"key": "who", "keys": "who"}, "key= cannot be combined"),
        ({"merge": 3}, "merge must be a function"),
        ({"key": "amount"}, "amount selects the shard, so it cannot have a default value"),
    ],
)
def test_invalid_routing_options_are_rejected_at_class_definition(options: dict[str, Any], problem: str) -> None:
    with pytest.raises(BadConfiguration, match=problem):

        class Bank:
            @rayraft.command(**options)
            def deposit(self, who: str, amount: int = 1) -> None: ...


def test_sharding_a_method_without_routing_raises_with_advice() -> None:
    class Bank:
        @rayraft.command(key="who")
        def deposit(self, who: str) -> None: ...

        @rayraft.query
        def total(self) -> int:
            return 0

    with pytest.raises(BadConfiguration, match=r"total must declare which.*@rayraft.query\(key=.*merge=sum"):
        check_routes(Bank, 2)


def test_sharding_a_coordinator_is_refused_briefly_with_an_alternative() -> None:
    with pytest.raises(BadConfiguration, match=r"sharded: (\w+, ){4}\w+ and \d+ more must.*several groups"):
        check_routes(rayraft.Coordinator, 2)


def test_command_decorator_without_shard_routing_keeps_its_old_pickle_format() -> None:
    """Older versions load the classes that nodes have stored."""

    class Bank:
        @rayraft.command
        def deposit(self, who: str) -> None: ...

    [mark] = marked_methods(Bank).values()
    assert method_route(mark) is None
    assert b"route" not in pickle.dumps(mark)


def test_handle_pickled_by_an_older_version_still_works(kv: ShardedHandle) -> None:
    """It does not say how to connect to further groups."""
    fields = [
        kv._sharded_object.name,
        kv._sharded_object.commands,
        kv._sharded_object.queries,
        kv._sharded_object.routes,
        str,
    ]
    old = object.__new__(ShardedObject)
    old.__setstate__(fields)  # type: ignore[attr-defined]
    again = ShardedHandle(kv._router.routing.handles, old)
    again.put("a", 1)
    assert again.get("a") == 1


def test_merge_function_receives_the_call_arguments_that_it_declares() -> None:
    def best(answers: list[list[int]], count: int) -> list[int]:
        return sorted(chain(*answers), reverse=True)[:count]

    def top(self: Any, count: int, least: int = 0) -> None: ...

    route = Route.from_decorator_arguments(top, None, None, None, best)
    assert route is not None
    assert route.merge_results("top", [[1, 9], [5]], (2,), {}) == [9, 5]
    assert route.merge_results("top", [[1, 9], [5]], (), {"count": 1, "least": 3}) == [9]
