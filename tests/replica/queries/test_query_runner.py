"""Slow and large queries: they leave the node free, and return one consistent result."""

import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import rayraft
from rayraft.client.endpoints import ReplyCallback
from rayraft.machine import peeking
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.checks import query_check
from rayraft.machine.formats import keyvalue_1
from rayraft.machine.sharding.routes import PEEK_QUERY
from rayraft.machine.wire import large_results
from rayraft.machine.wire.chunks import (
    chunk_has_data,
    decode_reply_chunk,
    encode_chunk_request,
    is_chunk_request,
    renewal_ticket,
    with_chunked_reply_flags,
)
from rayraft.machine.wire.requests import Status, encode_queries, pack_calls
from rayraft.raft.types import NodeId
from rayraft.replica import Replica
from rayraft.replica.memory.forked import survives_fork
from rayraft.replica.queries import query_runner
from rayraft.replica.queries.spool import Spool
from rayraft.util.buffers import Unjoined
from tests.coordination.support import WAIT_TIMEOUT, Solo, Thread, solo
from tests.replica.support import Caller, Group, ask, result_of, status_of
from tests.support import until

ITEMS = {f"key{number:03}": bytes([number]) * 100 for number in range(200)}


@pytest.fixture(autouse=True, params=["memory", "file"])
def small_limits(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "file":
        monkeypatch.setattr(large_results, "MAX_COPIED_RESULT_BYTES", 5_000)
        monkeypatch.setattr(large_results, "MAX_REFERENCED_ITEMS", 0)
    monkeypatch.setattr(large_results, "MAX_INLINE_RESULT_BYTES", 5_000)
    monkeypatch.setattr(query_runner, "REPLY_CHUNK_BYTES", 3_000)
    set_memory_to_fork(monkeypatch, True)


def set_memory_to_fork(patch: pytest.MonkeyPatch, is_enough: bool) -> None:
    patch.setattr("rayraft.replica.memory.headroom.heap_bytes", lambda: (-1 if is_enough else 1) << 70)


class Reports:
    def __init__(self) -> None:
        self.rows: list[list[int]] = []

    @rayraft.command
    def add(self, count: int) -> None:
        for row in self.rows:
            row.append(0)
        self.rows += [[number] for number in range(count)]

    @rayraft.query
    def all(self) -> list[list[int]]:
        return self.rows

    @rayraft.query
    def pid(self) -> int:
        return os.getpid()

    @rayraft.query
    def when_open(self, gate: str) -> tuple[int, int]:
        self.__dict__.setdefault("half_built", [])
        while not os.path.exists(gate):
            time.sleep(0.001)
        del self.__dict__["half_built"]
        return len(self.rows), os.getpid()

    @rayraft.query
    def crash(self, node: int) -> None:
        assert os.getpid() != node
        os._exit(1)


@contextmanager
def forking(machine: type, slow: str = "") -> Iterator[tuple[Solo, Any]]:
    """Start a node that forks, and that has found the method ``slow`` to be slow."""
    with solo(machine) as group, group.connect() as handle:
        runner = group.replica.reads.query_runner
        runner._may_fork, runner._standby.time_limit = True, WAIT_TIMEOUT / 10
        runner._slow_methods.update(slow.split())
        try:
            yield group, handle
        finally:
            group.do(runner.close)


def change_between_pieces(group: Solo, monkeypatch: pytest.MonkeyPatch, change: Any) -> list[int]:
    """Call ``change`` with the node's object before each fetch. Return the list that gets the size of each piece."""
    sizes: list[int] = []
    query = group.query

    def watched(node: NodeId, queries: bytes, done: ReplyCallback) -> None:
        def note(answer: bytes | BaseException) -> None:
            if isinstance(answer, bytes) and answer[0] == Status.PIECE and chunk_has_data(answer):
                sizes.append(len(decode_reply_chunk(answer).data))
            done(answer)

        if is_chunk_request(queries):
            group._soon(lambda: change(group.object))
        query(node, queries, note)

    monkeypatch.setattr(group, "query", watched)
    return sizes


@pytest.mark.parametrize("store", [rayraft.KeyValue, keyvalue_1.KeyValue], ids=["current", "first"])
@pytest.mark.parametrize("method", ["scan", "get_many"])
def test_large_reply_arrives_in_chunks_from_one_consistent_state(
    store: type, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with forking(store) as (group, kv):
        kv.put_many(ITEMS)
        sizes = change_between_pieces(group, monkeypatch, lambda held: held.put("key199", "changed"))
        assert dict(kv.scan() if method == "scan" else kv.get_many(list(ITEMS))) == ITEMS
        assert len(sizes) > 5
        assert max(sizes) == query_runner.REPLY_CHUNK_BYTES
        assert not group.do(lambda: group.replica.reads.query_runner.deferred_queries)


def test_node_returns_the_memory_of_a_refused_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    trims: list[int] = []
    monkeypatch.setattr(large_results, "MAX_REPLY_BYTES", 10_000)
    monkeypatch.setattr("rayraft.replica.memory.heap.is_freezing", lambda: True)
    monkeypatch.setattr("rayraft.replica.memory.heap.TRIM_DELAY_SECONDS", 0)
    monkeypatch.setattr("rayraft.util.linux._malloc_trim", trims.append)
    with forking(rayraft.KeyValue) as (_, kv):
        kv.put_many(ITEMS)
        with pytest.raises(rayraft.QueryAborted, match="larger than the limit"):
            kv.scan()
        until(lambda: trims)


def test_large_mutable_result_is_unaffected_by_concurrent_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    with forking(Reports) as (group, reports):
        reports.add(2_000)
        assert change_between_pieces(group, monkeypatch, lambda held: held.add(1)) == []
        assert reports.all() == [[number] for number in range(2_000)]


@pytest.mark.parametrize("small_limits", ["memory"], indirect=True)
def test_large_buffers_need_neither_a_file_nor_a_fork(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Spool, "__init__", None)
    with forking(Reports) as (group, reports):
        group.do(lambda: group.object.rows.extend([bytearray(140_000), b"x" * 140_000]))
        sizes = change_between_pieces(group, monkeypatch, lambda held: held.rows[0].insert(0, 1))
        assert reports.all() == [bytearray(140_000), b"x" * 140_000]
        assert sizes


def test_small_results_are_chunked_when_their_total_exceeds_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    with forking(rayraft.KeyValue) as (group, kv):
        kv.put("plain", b"x" * 4_000)
        kv.put("sealed", (b"x" * 4_000,))
        for key, value in [("plain", b"x" * 4_000), ("sealed", (b"x" * 4_000,))]:
            results = fetched(group, pack_calls([encode_call("get", (key,), {})] * 3))
            assert [*map(unwrap_result, results)] == [value] * 3


def fetched(group: Solo, packet: bytes, *, resent: bool = False) -> list[Any]:
    """Send queries that must be deferred, and return their results."""

    def call(data: bytes) -> bytes:
        answers: list[Any] = []
        group.query(1, data, answers.append)
        until(lambda: group.do(lambda: answers))
        return bytes(answers[0])

    ticket, body = decode_reply_chunk(call(with_chunked_reply_flags(encode_queries(packet), resent=resent))).ticket, b""
    while (answer := call(encode_chunk_request(ticket, len(body))))[0] == Status.PIECE:
        piece = decode_reply_chunk(answer)
        body += piece.data
        if 0 < piece.total_bytes == len(body):
            return decode_results(body)
    return decode_results(answer[1:])


def test_oversized_query_result_raises_without_failing_other_queries_in_the_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(large_results, "MAX_REPLY_BYTES", 10_000)
    with forking(rayraft.KeyValue) as (group, kv):
        kv.put_many(ITEMS)
        calls = [("count", ()), ("scan", ()), ("scan", ("", -1)), ("get", ("key001",))]
        count, scan, wrong, value = fetched(group, pack_calls([encode_call(name, args, {}) for name, args in calls]))
        assert (unwrap_result(count), unwrap_result(value)) == (200, ITEMS["key001"])
        with pytest.raises(rayraft.QueryAborted, match=r"larger than the limit.*rayraft\.iterate"):
            unwrap_result(scan)
        with pytest.raises(ValueError, match="negative"):
            unwrap_result(wrong)
        assert dict(rayraft.iterate(kv)) == ITEMS, "the iterator shrinks its pages"


@pytest.mark.long
@pytest.mark.parametrize("forks", [True, False])
@pytest.mark.parametrize("limit", [10_000, large_results.MAX_REPLY_BYTES])
def test_reply_size_limit_applies_to_each_query_not_to_the_whole_request(
    forks: bool, limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_results, "MAX_REPLY_BYTES", limit)
    set_memory_to_fork(monkeypatch, forks)
    values = {f"key{number}": bytes([number]) * 1_000 for number in range(40)}
    with forking(rayraft.KeyValue) as (group, kv):
        kv.put_many(values)
        jobs, sizes = group.replica.reads.query_runner.deferred_queries.values(), list[int]()
        change_between_pieces(
            group, monkeypatch, lambda _: sizes.extend(job.reply_spool.size for job in jobs if job.reply_spool)
        )
        calls = [*(encode_call("get", (key,), {}) for key in values), encode_call("scan", ("", -1), {})]
        *results, failed = fetched(group, pack_calls(calls))
        assert [*map(unwrap_result, results)] == [*values.values()]
        assert "in scan" in failed.where
        assert 0 < max(sizes) <= min(limit, (large_results.CALLS_PER_SIZE_CHECK + 2) * 1_000)
        assert [result.result() for result in [*map(kv.get.remote, values)]] == [*values.values()]


def test_watch_with_a_large_initial_state_misses_no_change(monkeypatch: pytest.MonkeyPatch) -> None:
    with forking(rayraft.KeyValue) as (group, kv):
        kv.put_many(ITEMS)
        later: list[Any] = []
        sizes = change_between_pieces(group, monkeypatch, lambda _: later or later.append(kv.put.remote("key000", 1)))
        with rayraft.watch(kv, "key") as watch:
            changes = [watch.next(WAIT_TIMEOUT) for _ in range(len(ITEMS) + 1)]
        assert [(change.key, change.value) for change in changes] == [*ITEMS.items(), ("key000", 1)]
        assert len(sizes) > 5


def test_single_key_watch_does_not_read_other_keys_with_that_prefix(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_results, "MAX_REPLY_BYTES", 10_000)
    with forking(rayraft.KeyValue) as (_, kv):
        kv.put_many({**ITEMS, "key": 1})
        with rayraft.watch(kv, key="key") as watch:
            assert watch.next(WAIT_TIMEOUT).value == 1
        with rayraft.watch(kv, "key") as watch, pytest.raises(rayraft.QueryAborted, match="larger than the limit"):
            watch.next(WAIT_TIMEOUT)


def test_known_slow_query_blocks_neither_commands_nor_other_queries(tmp_path: Path) -> None:
    with forking(Reports, slow="when_open") as (group, reports):
        reports.add(3)
        slow = Thread(lambda: reports.when_open(str(tmp_path / "gate")))  # a caller's own commands wait for its query
        until(lambda: group.do(lambda: group.replica.reads.query_runner.deferred_queries))
        reports.add(2)
        assert len(reports.all()) == 5
        assert "half_built" not in vars(group.object)
        (tmp_path / "gate").touch()
        rows, process = slow.result()
        assert rows == 3
        assert process != os.getpid()


def test_query_known_to_be_slow_runs_in_a_forked_child_until_one_run_finishes_quickly(tmp_path: Path) -> None:
    with forking(Reports, slow="when_open") as (_, reports):
        assert reports.pid() == os.getpid()
        assert reports.when_open(gate=str(tmp_path))[1] != os.getpid()
        assert reports.when_open(gate=str(tmp_path))[1] == os.getpid()


def test_retried_query_runs_in_a_forked_child_so_a_crash_does_not_kill_the_node() -> None:
    with forking(Reports) as (group, reports):
        reports.add(1)
        [result] = fetched(group, pack_calls([encode_call("crash", (os.getpid(),), {})]), resent=True)
        with pytest.raises(rayraft.QueryAborted, match="process exited"):
            unwrap_result(result)
        assert reports.all() == [[0]]
        assert survives_fork(), "so the next such query cannot crash the node either"


def test_forked_query_is_killed_when_its_client_stops_fetching(tmp_path: Path) -> None:
    with forking(Reports, slow="when_open") as (group, reports):
        group.stop_clock()
        reports.when_open.remote(str(tmp_path / "never"))
        until(
            lambda: group.do(
                lambda: [job for job in group.replica.reads.query_runner.deferred_queries.values() if job.reply_spool]
            )
        )
        [job] = group.replica.reads.query_runner.deferred_queries.values()
        assert isinstance(job.reply_spool, Spool)
        copy = job.reply_spool.reader.worker
        assert copy is not None
        reports.close()
        until(lambda: group.pass_time(query_runner.FETCH_TIMEOUT_SECONDS) or group.do(copy.has_ended))  # type: ignore[func-returns-value]


@pytest.mark.parametrize("why", ["memory", "thread pools"])
def test_without_a_fork_a_slow_query_runs_in_a_thread(
    why: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_memory_to_fork(monkeypatch, why != "memory")
    monkeypatch.setattr(
        "rayraft.replica.memory.forked.FORK_UNSAFE_MODULES", () if why == "memory" else (next(iter(sys.modules)),)
    )
    with forking(Reports, slow="when_open") as (group, reports):
        slow = reports.when_open.remote(str(tmp_path / "gate"))
        until(lambda: group.do(lambda: group.replica.apply_pause.query))
        added = reports.add.remote(1)
        group.do(group.replica.check)
        (tmp_path / "gate").touch()
        assert slow.result() == (0, os.getpid())
        added.result()
        assert reports.all() == [[0]]


def test_chunked_query_is_retried_if_the_node_restarts_mid_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    with solo(rayraft.KeyValue) as group, group.connect() as kv:
        kv.put_many(ITEMS)
        sizes = change_between_pieces(
            group,
            monkeypatch,
            lambda _: len(sizes) == 2 and (sizes.append(0), group.restart()),  # type: ignore[func-returns-value]
        )
        assert dict(kv.scan()) == ITEMS
        assert 0 in sizes


# --- in a group of three, without forks -------------------------------------------------------------------------------


def filled() -> tuple[Group, Replica]:
    group = Group()
    leader = group.elect()
    Caller(group, leader).run(leader, "put_many", ITEMS)
    return group, leader


def wait_for(answers: list[bytes], group: Group) -> list[bytes]:
    """Take turns while the clock stands still: a thread writes the reply."""
    until(lambda: group.step(0.0) or answers)  # type: ignore[func-returns-value]
    return answers


def scan_in_pieces(group: Group, replica: Replica) -> int:
    answers: list[bytes] = []
    replica.query(with_chunked_reply_flags(encode_queries(pack_calls([encode_call("scan", (), {})]))), answers.append)
    return decode_reply_chunk(wait_for(answers, group)[0]).ticket


def fetch(group: Group, replica: Replica, ticket: int) -> list[bytes]:
    answers: list[bytes] = []
    replica.query(encode_chunk_request(ticket, 0), answers.append)
    return wait_for(answers, group)


def test_older_client_gets_a_large_reply_unchunked() -> None:
    group, leader = filled()
    assert dict(result_of(wait_for(ask(leader, "scan"), group))) == ITEMS


def test_client_of_an_older_version_gets_every_result_of_a_large_batch_of_queries() -> None:
    group, leader = filled()
    answers: list[bytes] = []
    leader.query(encode_queries(pack_calls([encode_call("get", (key,), {}) for key in ITEMS])), answers.append)
    assert [*map(unwrap_result, decode_results(wait_for(answers, group)[0][1:]))] == [*ITEMS.values()]


def test_chunked_reply_can_be_fetched_after_the_leader_steps_down() -> None:
    group, leader = filled()
    ticket = scan_in_pieces(group, leader)
    assert chunk_has_data(fetch(group, leader, ticket)[0])
    group.isolate_leader()
    group.until(lambda: not leader.raft.is_leader)
    assert chunk_has_data(fetch(group, leader, ticket)[0])
    assert status_of(fetch(group, leader, ticket ^ 1)) is Status.BUSY


@pytest.mark.parametrize("small_limits", ["memory"], indirect=True)
@pytest.mark.parametrize(
    ("link", "seconds", "size"), [("link", 0.001, 9_000), ("link", 0.2, 3_000), (None, 0.001, 3_000)]
)
def test_chunks_grow_only_on_a_fast_link(
    link: str | None, seconds: float, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(query_runner, "MAX_INLINE_RESULT_BYTES", 9_000)
    monkeypatch.setattr(query_runner, "LARGE_BYTES", 4_000)
    group, leader = filled()
    ticket = scan_in_pieces(group, leader)
    answers: list[Any] = []
    for offset in (0, 3_000, 3_000):  # the last is a retry
        leader.query(encode_chunk_request(ticket, offset), answers.append, link)
        group.step(seconds)
    assert [type(each) is Unjoined for each in answers] == [False, size > 4_000, False]
    chunks = [decode_reply_chunk(each if type(each) is bytes else b"".join(each.parts)).data for each in answers]
    assert [*map(len, chunks)] == [3_000, size, 3_000]
    assert chunks[1][:3_000] == chunks[2]


def test_renewals_keep_a_chunked_reply_while_a_chunk_is_in_transit() -> None:
    group, leader = filled()
    ticket = scan_in_pieces(group, leader)
    assert chunk_has_data(fetch(group, leader, ticket)[0])
    for _ in range(3):
        group.rest(query_runner.FETCH_TIMEOUT_SECONDS / 2)
        assert status_of(fetch(group, leader, renewal_ticket(ticket))) is Status.BUSY
    assert chunk_has_data(fetch(group, leader, ticket)[0])


def test_deferred_queries_over_the_concurrency_limit_are_queued(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(query_runner, "MAX_ACTIVE_DEFERRED_QUERIES", 1)
    group, leader = filled()
    first = scan_in_pieces(group, leader)
    fetch(group, leader, first)
    group.rest(query_runner.FETCH_TIMEOUT_SECONDS / 2)
    second = scan_in_pieces(group, leader)
    assert leader.reads.query_runner.deferred_queries[second].reply_spool is None
    assert result_of(wait_for(ask(leader, "count"), group)) == 200
    group.until(lambda: first not in leader.reads.query_runner.deferred_queries)
    assert chunk_has_data(fetch(group, leader, second)[0])


def test_query_is_deferred_when_the_event_loop_time_budget_is_spent() -> None:
    group, leader = filled()
    vars(leader.reads.query_runner).update(
        _may_fork=True, _turn_start=leader._turn_clock.turn_start, _query_seconds_this_turn=WAIT_TIMEOUT
    )
    answers = ask(leader, "count")
    group.step(0.0)
    assert not answers
    group.step()
    assert result_of(answers) == 200


def test_time_of_the_check_for_changes_does_not_keep_a_query_in_forked_children(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    delays: list[float] = []
    clock = SimpleNamespace(monotonic=lambda: sum(delays), thread_time=lambda: 0.0)

    def slow_digest(value: Any, watch: Any) -> bytes:
        delays.append(WAIT_TIMEOUT)
        return b"same"

    monkeypatch.setattr(query_runner, "time", clock)
    monkeypatch.setattr(query_check, "time", clock)
    monkeypatch.setattr(query_check, "linear_digest", slow_digest)
    with forking(Reports, slow="pid") as (_, reports):
        assert reports.pid() != os.getpid()
        assert reports.pid() == os.getpid()


class Tickets:
    def __init__(self) -> None:
        self.counters = {"tickets": [0]}

    def touch(self) -> None: ...

    @rayraft.query
    def pid(self) -> int:
        return os.getpid()

    @rayraft.query
    def take(self) -> int:
        self.counters["tickets"][0] += 1
        return self.counters["tickets"][0]


def test_a_peek_in_a_child_makes_no_second_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peeking, "dump_object", None)
    with forking(Tickets, slow=PEEK_QUERY) as (_group, tickets):
        assert [rayraft.peek(tickets, Tickets.take) for _ in range(2)] == [1, 1]


def test_peeks_that_share_a_child_do_not_see_each_other() -> None:
    calls = pack_calls([encode_call(PEEK_QUERY, (Tickets.take,), {})] * 2)
    answers: list[Any] = []
    with forking(Tickets, slow=PEEK_QUERY) as (group, _tickets):
        group.query(group.replica.raft.id, encode_queries(calls), answers.append)
        until(lambda: answers)
    assert [*map(unwrap_result, decode_results(answers[0][1:]))] == [(1,), (1,)]


@pytest.mark.parametrize("can_fork", [True, False])
def test_first_calls_on_a_large_state_are_checked_in_the_background(
    monkeypatch: pytest.MonkeyPatch, can_fork: bool
) -> None:
    monkeypatch.setattr(query_check, "MAX_SAMPLE_SECONDS", -1e9)
    monkeypatch.setattr(query_check, "FREE_SAMPLE_SECONDS", -1)
    monkeypatch.setattr(query_runner, "has_memory_to_fork", lambda: can_fork)
    with forking(Tickets) as (_group, tickets):
        are_forked = [tickets.pid() != os.getpid() for _ in range(query_check.FIRST_CALLS + 1)]
        assert are_forked == [can_fork] * query_check.FIRST_CALLS + [False]
        assert [tickets.take() for _ in range(5)] == [1, 2, 3, 4, 5]
