"""A query sees its caller's earlier commands and none of its later ones, and waits for no others."""

import asyncio
import weakref
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import rayraft
from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.client.handle import Handle
from rayraft.client.reads import LINEARIZABLE, Reads
from rayraft.client.results import Result
from rayraft.errors import ClientClosed, CommandTimeout
from rayraft.machine.calls import encode_call
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.wire.requests import Status
from tests.client.support import WAIT_TIMEOUT, FlakyGroup, Scenario, Store, access_to, scenario_in_session
from tests.coordination.support import solo
from tests.support import until


def is_held(s: Scenario, query: Result) -> bool:
    s.client._run_due_work()
    with s.client.lock:
        return any(each.packet is query._packet for lane in s.client.backlog.lanes() for each in lane.held_queries)


@pytest.mark.parametrize("read", ["linearizable", "lease"])
def test_query_sees_the_callers_earlier_commands_on_a_bad_network(read: str) -> None:
    group = FlakyGroup(0, machine=KeyValue)
    client = Client(group, ClientConfig(backoff=0.001, max_backoff=0.002, packet_calls=2))
    with Handle(access_to(client), Store()) as kv, ThreadPoolExecutor(3) as pool:

        def count(key: str) -> None:
            get = kv.options(read=read).get
            for turn in range(1, 7):
                for _ in range(5):
                    kv.increment.remote(key)
                assert (get(key) if turn % 2 else get.remote(key).result()) == 5 * turn

        list(pool.map(count, "abc"))
    group.end()


def test_stale_queries_and_other_threads_do_not_wait() -> None:
    with scenario_in_session() as s, ThreadPoolExecutor(1) as pool:
        s.note("command")
        command, mine = s.next(), [s.look(1), s.look(2)]
        theirs = pool.submit(s.look, "theirs").result()
        s.next().ok()
        stale = s.client.query(encode_call("look", ("stale",), {}), WAIT_TIMEOUT, Reads.of("stale", 1))
        s.next().ok()
        assert (theirs.result(), stale.result()) == ("theirs", "stale")
        assert is_held(s, mine[0])
        command.ok()
        s.next().ok()
        assert [each.result() for each in mine] == [1, 2]


def test_query_waits_for_the_commands_of_other_tasks() -> None:
    async def write() -> None:
        s.note("sibling")

    async def read_is_held() -> bool:
        return is_held(s, s.look("query"))

    async def main() -> None:
        assert await asyncio.gather(write(), read_is_held()) == [None, True]
        s.note("creator")
        assert all(await asyncio.gather(read_is_held(), asyncio.wait_for(read_is_held(), WAIT_TIMEOUT)))

    with scenario_in_session() as s:
        asyncio.run(main())


def test_tasks_of_one_thread_keep_their_order() -> None:
    async def read() -> Any:
        return await kv.get.remote("n")

    async def write(value: int) -> None:
        await kv.put.remote("n", value)

    async def read_and_write(value: int) -> None:
        await read()
        _ = kv.put.remote("own", value)
        assert await kv.get.remote("own") == value
        _ = kv.put.remote("own", -value)
        assert await asyncio.to_thread(kv.get, "own") == -value

    async def main() -> None:
        for value in range(1, 30):
            _ = kv.put.remote("n", value)
            assert await asyncio.gather(read(), write(0), read()) == [value, None, 0]
            await read_and_write(value)

    with solo(rayraft.KeyValue, "kv") as group:
        kv = group.connect()
        asyncio.run(main())


def test_tasks_that_replies_have_resumed_wait_only_for_their_own_commands() -> None:
    async def write(reply: Any) -> bool:
        await reply
        s.note("command")
        return is_held(s, s.look("own"))

    async def read(reply: Any) -> bool:
        await reply
        return is_held(s, s.look("unrelated"))

    async def read_later(reply: Any) -> bool:
        await reply
        await asyncio.sleep(0)
        return is_held(s, s.look("later"))

    async def main() -> None:
        reply = s.note("first")
        tasks = asyncio.gather(write(reply), read(reply), read_later(reply))
        await asyncio.sleep(0)
        s.next().ok()
        assert await tasks == [True, False, True]

    with scenario_in_session() as s:
        asyncio.run(main())


def test_query_ignores_other_handles_and_commands_that_timed_out() -> None:
    with scenario_in_session() as s, scenario_in_session() as other:
        other.note("elsewhere")
        with pytest.raises(CommandTimeout):
            s.note("late", 0.01).result()
        assert not is_held(s, s.look("query"))


def test_held_query_times_out_or_fails_with_its_client() -> None:
    with scenario_in_session() as s:
        s.note("command")
        with pytest.raises(CommandTimeout):
            s.look("brief", 0.01).result()
        s.client._run_due_work()
        assert s.client.backlog.calls == 1
        query = s.client.query(encode_call("look", ("patient",), {}), WAIT_TIMEOUT, Reads.of("follower", None))
        assert is_held(s, query)
    with pytest.raises(ClientClosed):
        query.result()


def test_query_is_sent_after_its_command_fails() -> None:
    with scenario_in_session() as s:
        s.note("command")
        s.next().fail()
        assert is_held(s, s.look("query"))
        s.next().refuse(Status.SESSION_EXPIRED)
        assert s.next().contents == ["query"]


def test_queries_stay_behind_commands_that_move_to_another_shard() -> None:
    with scenario_in_session() as old, scenario_in_session() as new:
        old.client.on_keys_moved = lambda _: None
        old.note("command")
        query = old.look("moved")
        old.next().refuse(Status.WRONG_SHARD)
        drained = old.client.drain()
        assert [reads for reads, _ in drained] == [None, LINEARIZABLE]
        for reads, packet in drained:
            new.client.resend(packet, reads)
        assert is_held(new, query)
        assert is_held(new, new.look("new"))
        new.next().ok()
        assert new.next().contents == ["moved", "new"]


@pytest.mark.parametrize("in_batch", [False, True])
def test_query_sees_no_later_command_on_a_bad_network(in_batch: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.client.requests.pipeline.MAX_HELD_COMMAND_PACKETS", 4)
    group = FlakyGroup(0, machine=KeyValue)
    client = Client(group, ClientConfig(backoff=0.001, max_backoff=0.002))
    with Handle(access_to(client), Store()) as kv, ThreadPoolExecutor(2) as pool:

        def collect(key: str) -> list[int]:
            reads = []
            for _ in range(10):
                kv.increment.remote(key)
                reads.append(kv.get.remote(key))
                if in_batch:
                    with kv.batch() as batch:
                        batch.put(key, 0)
                else:
                    kv.put.remote(key, 0)
                assert len(client.backlog.commands.held_commands) <= 4
            return [each.result() for each in reads]

        assert list(pool.map(collect, "ab")) == [[1] * 10] * 2
    group.end()


def test_command_waits_only_for_the_queries_of_its_caller() -> None:
    with scenario_in_session() as s, ThreadPoolExecutor(1) as pool:
        s.look("query")
        query = s.next()
        pool.submit(s.note, "theirs").result()
        s.next().ok()
        mine = [s.note(1), s.note(2)]
        s.client._run_due_work()
        assert [*s.client.backlog.commands.held_commands] == [mine[0]._packet]
        query.ok()
        assert s.next().contents == [1, 2]


def test_commands_stay_behind_queries_that_move_to_another_shard() -> None:
    with scenario_in_session() as old, scenario_in_session() as new:
        old.client.on_keys_moved = lambda _: None
        old.look("query")
        command = old.note("moved")
        old.next().refuse(Status.WRONG_SHARD)
        for reads, packet in old.client.drain():
            new.client.resend(packet, reads)
        query = new.next()
        assert query.contents == ["query"]
        assert command._packet in new.client.backlog.commands.held_commands
        query.ok()
        assert new.next().contents == ["moved"]


def test_tracking_keeps_no_completed_command_alive() -> None:
    with scenario_in_session() as s:
        packet: Any = weakref.ref(s.note("command")._packet)
        s.next().ok()
        s.endpoints.seen.clear()
        until(lambda: packet() is None)
