"""Handles of an unsharded group keep working when it is sharded, and when shards are removed."""

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import rayraft
from rayraft.client.client import Client
from rayraft.client.handle import Handle, client_of
from rayraft.client.process.pool import PooledClientProvider
from rayraft.client.process.provider import ClientProvider
from rayraft.errors import BadCall, ClientClosed, CommandTimeout, NoSuchGroup
from rayraft.machine.sharding.routes import slot_for_key
from rayraft.machine.wire.archived_calls import ENVELOPE_PREFIX, ArchivedCall, envelop
from rayraft.machine.wire.requests import Consistency, consistency_of
from rayraft.sharding.handle import ShardedHandle
from rayraft.sharding.operations import ShardCommand
from rayraft.sharding.redirect import redirect_when_sharded
from tests.seeded import run_each
from tests.sharding.support import CONFIG, Diary, Spread, side_by_side, spread
from tests.soak import Seeds
from tests.support import until

pytestmark = pytest.mark.long
PEOPLE = [f"person-{number}" for number in range(12)]


@pytest.fixture
def diary() -> Iterator[Spread]:
    with spread(1, 1) as made:
        yield made


def unsharded(diary: Any, connect: Any = None) -> Any:
    def create() -> Client:
        return redirect_when_sharded(Client(diary.groups[0], CONFIG), connect or diary.handle)

    return Handle(PooledClientProvider(diary, create, CONFIG), diary)


def unaware(diary: Spread, connect: Any = None) -> Any:
    """Return a handle whose group has been sharded since its last call."""
    kv = unsharded(diary, connect)
    kv.note_all(dict.fromkeys(PEOPLE, 0))
    diary.reshard(2)
    return kv


def stop(group: Any) -> None:
    group._on_request = group._on_query = lambda node, data, done: done(ConnectionError("the shard has stopped"))


def test_calls_in_flight_apply_once_and_in_order(seeds: Seeds) -> None:
    run_each(write_while_resharding, seeds(3, soak=40))


def write_while_resharding(seed: int) -> None:
    with spread(seed, 1) as diary:
        resharded = threading.Event()

        def write(people: list[str]) -> None:
            kv, count = unsharded(diary), 0
            note = kv.note.remote
            while not resharded.is_set() or count < 9:
                results = [note(who, count + step) for who in people for step in range(3)]
                assert kv.read(people[0]) == list(range(count + 3))
                assert [each.result() for each in results] == [count + 1, count + 2, count + 3] * len(people)
                count += 3
            assert kv.read_all(people) == {who: list(range(count)) for who in people}

        def move() -> None:
            try:
                diary.reshard(3)
            finally:
                resharded.set()

        side_by_side(move, lambda: write(PEOPLE[:6]), lambda: write(PEOPLE[6:]))


@pytest.mark.parametrize("method", ["count", "sign"])
def test_first_call_without_a_key_reaches_all_shards(diary: Spread, method: str) -> None:
    kv = unaware(diary)
    assert [getattr(kv, method)() for _ in range(2)] == [len(PEOPLE)] * 2
    assert kv.read_all(PEOPLE) == {who: [0, -1, -1] if method == "sign" else [0] for who in PEOPLE}
    client: Any = client_of(kv)
    client.redirect.check_invariants(client)


def test_broadcast_in_flight_keeps_its_place(diary: Spread) -> None:
    kv = unaware(diary).options(chunked=True)
    with diary.groups[0]._news:  # holds up the network
        calls = [kv.note_all.remote(dict.fromkeys(PEOPLE, 1)), kv.sign.remote()]
        calls += [*(kv.note.remote(who, 2) for who in PEOPLE), kv.count.remote()]

    async def results() -> list[Any]:
        return [await call for call in calls]

    assert asyncio.run(results()) == [dict.fromkeys(PEOPLE, 2), 12, *[4] * 12, 12]
    assert kv.read_all(PEOPLE) == {who: [0, 1, -1, 2] for who in PEOPLE}


@pytest.mark.parametrize("is_redirected", [False, True])
def test_query_to_all_shards_does_not_see_its_callers_later_command(diary: Spread, is_redirected: bool) -> None:
    kv = unaware(diary)
    with diary.groups[0]._news:  # holds up the network
        count = kv.count.remote()
        if not is_redirected:
            kv.note.remote("newcomer", 1)
    if is_redirected:
        until(lambda: client_of(kv).has_lost_keys)
        kv.note.remote("newcomer", 1)
    assert (count.result(), kv.count()) == (len(PEOPLE), len(PEOPLE) + 1)


@pytest.mark.parametrize("learns_first", [False, True])
@pytest.mark.parametrize("chunked", [False, True])
def test_open_batch_is_split_only_if_chunked(diary: Spread, chunked: bool, learns_first: bool) -> None:
    kv = unaware(diary)

    def send() -> list[int]:
        with kv.options(chunked=chunked).batch() as batch:
            for who in PEOPLE:
                batch.note(who, 1)
            if learns_first:
                kv.count()
        return batch.results if chunked else []

    if chunked:
        assert send() == [2] * len(PEOPLE)
    else:
        with pytest.raises(BadCall, match="several shards"):
            send()
    assert kv.read_all(PEOPLE) == {who: [0, 1] if chunked else [0] for who in PEOPLE}


def record_queries(group: Any) -> list[bytes]:
    """Return the queries that ``group`` receives from now on, and let it serve calls with archive durability."""
    seen, query = list[bytes](), group.query

    def receive(node: int, data: bytes, done: Any) -> Any:
        seen.append(data)
        if not data.startswith(ENVELOPE_PREFIX):
            return query(node, data, done)
        return (group.submit if data[1] == ArchivedCall.COMMAND else query)(node, data[2:], done)

    group.query = receive
    return seen


@pytest.mark.parametrize("first", ["query", "command", "several keys", "broadcast query", "broadcast command", "batch"])
def test_redirected_calls_keep_archive_durability(diary: Spread, first: str) -> None:
    kv = unaware(diary).options(durability="archive", chunked=True)
    _, seen = map(record_queries, diary.groups)
    assert CALLS[first](kv) == len(PEOPLE)
    assert {data[:2] for data in seen} == {envelop(ArchivedCall.QUERY if "query" in first else ArchivedCall.COMMAND)}


@pytest.mark.parametrize("first", ["query", "broadcast query"])
def test_redirected_queries_remain_lease_reads(diary: Spread, first: str) -> None:
    kv = unaware(diary).options(read="lease")
    seen = record_queries(diary.groups[1])
    assert CALLS[first](kv) == len(PEOPLE)
    assert {consistency_of(data) for data in seen} == {Consistency.LEASE}


def test_closing_a_pooled_handle_leaves_the_others_open(diary: Spread) -> None:
    other, kv = unsharded(diary), unaware(diary)
    assert kv.count() == other.count() == len(PEOPLE)
    client: Any = client_of(kv)
    shards, who = client.redirect.clients(), next(iter(diary.held(1).notes))
    stop(diary.groups[1])
    pending = kv.read.remote(who)
    kv.close()
    for call in (pending.result, kv.count):
        with pytest.raises(ClientClosed):
            call()
    assert other.read(next(iter(diary.held(0).notes))) == [0]
    other.close()
    until(lambda: all(shard.closed for shard in shards))


def test_dropped_handle_delivers_its_calls_and_then_disconnects(diary: Spread) -> None:
    kv = unaware(diary)
    client = client_of(kv)
    results = [kv.note.remote(who, 1) for who in PEOPLE]
    del kv
    assert [each.result() for each in results] == [2] * len(PEOPLE)
    until(lambda: client.closed)


def test_failure_to_connect_is_explained_and_retried(diary: Spread) -> None:
    is_up = threading.Event()

    def connect() -> Any:
        if not is_up.is_set():
            raise NoSuchGroup("shard 1 is not running")
        return diary.handle()

    kv = unaware(diary, connect)
    count = kv.count.remote()
    until(lambda: "not running" in str(client_of(kv).node_errors))
    with pytest.raises(CommandTimeout, match=r"has been sharded.*shard 1 is not running"):
        kv.options(timeout=0.01).sign()
    is_up.set()
    assert count.result() == len(PEOPLE)


# --- removed shards ---------------------------------------------------------------------------------------------------


class RestartableDiary(Diary):
    @rayraft.command(keys="people")
    def restart(self, people: list[str]) -> None:
        for who in people:
            self.notes[who] = [0]


def note_in_batch(kv: Any) -> int:
    with kv.batch() as batch:
        for who in PEOPLE:
            batch.note(who, 1)
    return int(batch.results.count(2))


CALLS = {
    "query": lambda kv: sum(kv.read(who) == [0] for who in PEOPLE),
    "command": lambda kv: sum(kv.note(who, 1) == 2 for who in PEOPLE),
    "several keys": lambda kv: len(kv.note_all(dict.fromkeys(PEOPLE, 1))),
    "broadcast query": lambda kv: kv.count(),
    "broadcast command": lambda kv: kv.sign(),
    "batch": note_in_batch,
}


@pytest.mark.parametrize("is_connected", [False, True])
def test_handle_refreshes_its_table_when_a_shard_is_gone(is_connected: bool) -> None:
    def not_found(_: float) -> Any:
        raise NoSuchGroup("no such shard")

    with spread(2, 2, RestartableDiary) as diary:
        diary.handle().options(chunked=True).note_all(dict.fromkeys(PEOPLE, 0))
        diary.reshard(1)
        stop(diary.groups[1])
        for name, call in CALLS.items():
            # By a command: the node would take a direct change for the write of a query, and roll it back.
            diary.order(ShardCommand(0, "restart", (PEOPLE,)))
            second = diary.connect(1) if is_connected else Handle(ClientProvider(not_found, CONFIG), diary)  # type: ignore[arg-type]
            with ShardedHandle([diary.connect(0), second], diary.spread) as kv:
                assert call(kv) == len(PEOPLE), name


def test_command_that_a_removed_shard_may_have_applied_is_not_resent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.client.client.SHUTDOWN_CHECK_SECONDS", 0.01)
    with spread(3, 2) as diary:
        kv = diary.handle()
        who = next(who for who in PEOPLE if kv._router.routing.shard_by_slot[slot_for_key(who)] == 1)
        kv.note(who, 0)
        diary.reshard(1)
        stop(diary.groups[1])
        with pytest.raises(CommandTimeout, match="removed before it replied") as raised:
            kv.note(who, 1)
        assert not raised.value.outcome_known
        assert kv.note(who, 2) == 2
