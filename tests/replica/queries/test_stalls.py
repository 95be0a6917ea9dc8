"""A slow query runs to its end in the process where it started, and does not take the group down."""

import ctypes
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

import pytest

import rayraft
from rayraft.machine import peeking
from rayraft.machine.calls import encode_call
from rayraft.machine.checks import query_check
from rayraft.machine.sharding.moves.commands import READ_PAGE
from rayraft.machine.sharding.routes import PEEK_QUERY
from rayraft.machine.user_code import UserCall
from rayraft.machine.wire.chunks import decode_reply_chunk, encode_chunk_request, with_chunked_reply_flags
from rayraft.machine.wire.requests import Consistency, Status, encode_queries, pack_calls
from rayraft.replica import Replica
from rayraft.replica.memory import pausing
from rayraft.replica.memory.forked import fork
from rayraft.replica.memory.state_reader import StateReader
from rayraft.replica.queries import query_runner
from rayraft.replica.queries.stalls import REPORT_LIFETIME_SECONDS
from tests.coordination.support import WAIT_TIMEOUT
from tests.replica.support import Caller, Group, ask, result_of, status_of
from tests.support import until

TABLE: dict[str, int] = {}  # module state, filled on first use
TABLE_LOCK, GATE = threading.Lock(), threading.Event()


def zone_of(place: str) -> int:
    with TABLE_LOCK:
        if not TABLE:
            TABLE["near"] = 1
            while not GATE.wait(0.001):
                pass
            TABLE["far"] = 7
    return TABLE.get(place, 0)


class Shop:
    def __init__(self) -> None:
        self.orders = 0

    @rayraft.command
    def order(self) -> int:
        self.orders += 1
        return self.orders

    @rayraft.query
    def quote(self, place: str) -> tuple[int, int]:
        self.__dict__["scratch"] = place
        zone = zone_of(place)
        del self.__dict__["scratch"]
        return zone, self.orders

    @rayraft.query
    def count(self) -> int:
        return self.orders


@pytest.fixture(autouse=True)
def empty_table() -> Iterator[None]:
    TABLE.clear()
    GATE.clear()
    yield
    GATE.set()


class Stalled:
    """A group whose leader serves one `quote`. The standby thread steps the group meanwhile."""

    def __init__(self, *, can_fork: bool = True) -> None:
        self.group = Group(Shop)
        self.node = self.group.elect()
        self.caller = Caller(self.group, self.node)
        vars(self.node.reads.query_runner)["_can_fork"] = lambda job, **_: can_fork
        self.tickets: list[bytes] = []

    def run(self, meanwhile: Callable[[], None], method: str = "quote", argument: Any = "far") -> None:
        """Send the query, and let it finish after ``meanwhile`` has run on the standby thread."""
        outcome: Future[None] = Future()

        def run_event_loop(call: UserCall) -> None:
            try:
                until(lambda: TABLE)
                outcome.set_result(meanwhile())
            except BaseException as error:
                outcome.set_exception(error)
            GATE.set()
            call.join(WAIT_TIMEOUT)

        runner = self.node.reads.query_runner
        runner.run_event_loop, runner._standby.time_limit = run_event_loop, 0.01
        queries = encode_queries(pack_calls([encode_call(method, (argument,), {})]), Consistency.STALE, WAIT_TIMEOUT)
        self.node.query(with_chunked_reply_flags(queries), self.tickets.append)
        runner.run_event_loop = None
        assert TABLE == {"near": 1, "far": 7}
        assert not TABLE_LOCK.locked()
        outcome.result(0)

    def fetch(self) -> list[bytes]:
        answers: list[bytes] = []
        self.node.query(encode_chunk_request(decode_reply_chunk(self.tickets[0]).ticket, 0), answers.append)
        return answers

    def keep_fetching(self, seconds: float) -> None:
        for _ in range(int(2 * seconds)):
            self.fetch()
            self.group.rest(0.5)
            self.node.check()


def check_a_slow_query_runs_to_its_end() -> None:
    stalled = Stalled()
    group, node, written = stalled.group, stalled.node, list[list[bytes]]()

    def meanwhile() -> None:
        written.append(stalled.caller.submit(node, "order"))
        stalled.keep_fetching(0.5)
        assert not written[0]

    stalled.run(meanwhile)
    assert result_of(stalled.fetch()) == (7, 0)
    group.until(lambda: written[0])
    assert (result_of(written[0]), group.elect()) == (1, node)


def test_slow_query_completes_uninterrupted_while_commands_wait() -> None:
    check_a_slow_query_runs_to_its_end()


def check_a_stalled_leader_transfers_leadership() -> None:
    stalled = Stalled()
    group, node = stalled.group, stalled.node

    def meanwhile() -> None:
        stalled.keep_fetching(2 * node.raft.config.election_timeout)
        assert not node.raft.is_leader
        assert stalled.caller.run(group.elect(), "order") == 1
        stalled.keep_fetching(2 * pausing.MAX_QUERY_PAUSE_SECONDS)
        assert node.raft.log.commit == group.elect().raft.log.commit

    stalled.run(meanwhile)
    assert result_of(stalled.fetch()) == (7, 0)
    group.until(group.all_equal)


def test_a_stalled_leader_transfers_leadership_and_keeps_replicating() -> None:
    check_a_stalled_leader_transfers_leadership()


def test_slow_check_for_writes_costs_neither_the_leadership_nor_the_process(monkeypatch: pytest.MonkeyPatch) -> None:
    stalled = Stalled(can_fork=False)
    term = stalled.node.raft.term
    monkeypatch.setattr(query_check, "linear_digest", lambda value, watch: bytes(zone_of("far")))
    stalled.run(lambda: stalled.keep_fetching(2 * pausing.MAX_QUERY_PAUSE_SECONDS))
    assert (result_of(stalled.fetch()), stalled.node.raft.term) == ((7, 0), term)


def test_slow_copy_for_a_peek_costs_neither_the_leadership_nor_the_process(monkeypatch: pytest.MonkeyPatch) -> None:
    stalled = Stalled(can_fork=False)
    term = stalled.node.raft.term
    monkeypatch.setattr(peeking, "load_object", lambda cls, state: zone_of("far"))
    stalled.run(lambda: stalled.keep_fetching(2 * pausing.MAX_QUERY_PAUSE_SECONDS), PEEK_QUERY, str)
    assert (result_of(stalled.fetch()), stalled.node.raft.term) == (("7",), term)


def test_endless_function_of_a_peek_restarts_its_node() -> None:
    stalled = Stalled()

    def meanwhile() -> None:
        with pytest.raises(rayraft.QueryAborted, match="the node restarts"):
            stalled.group.rest(query_runner.FETCH_TIMEOUT_SECONDS + 1)

    stalled.run(meanwhile, PEEK_QUERY, quote_far)


def quote_far(shop: Shop) -> tuple[int, int]:
    return shop.quote("far")


def check_no_fork_sees_a_half_built_table() -> None:
    stalled = Stalled()
    digester, machine = StateReader(), stalled.node.machine
    expected, readers = machine.digest(), list[Any]()

    def meanwhile() -> None:
        with pytest.raises(OSError, match="another thread"):
            fork(bytes).kill()
        digester.start(machine.digest, readers.append)

    stalled.run(meanwhile)
    assert readers
    digester.join()
    assert digester.poll() == expected


def test_state_is_neither_forked_nor_hashed_while_a_slow_query_is_running() -> None:
    check_no_fork_sees_a_half_built_table()


def quote_on(replica: Replica) -> list[bytes]:
    return ask(replica, "quote", "near", reads=Consistency.STALE, max_age=WAIT_TIMEOUT)


def test_peers_that_cannot_fork_postpone_a_query_that_is_already_blocking_another_node() -> None:
    stalled = Stalled()
    group, other, held = stalled.group, stalled.group.followers()[0], list[list[bytes]]()

    def meanwhile() -> None:
        group.step()
        held.append(quote_on(other))
        group.rest()
        assert not held[0]
        assert result_of(ask(other, "count", reads=Consistency.STALE, max_age=WAIT_TIMEOUT)) == 0

    stalled.run(meanwhile)
    group.until(lambda: held[0], seconds=REPORT_LIFETIME_SECONDS / 2)
    assert result_of(held[0]) == (1, 0)


@pytest.mark.parametrize("client", ["waiting", "gone"])
def test_endless_query_restarts_only_its_node_and_the_group_keeps_serving(
    client: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(query_runner, "MAX_FOLLOWER_STALL_SECONDS", 15.0)
    stalled = Stalled()
    group, node = stalled.group, stalled.node

    def meanwhile() -> None:
        with pytest.raises(rayraft.QueryAborted, match="the node restarts"):
            stalled.keep_fetching(16) if client == "waiting" else group.rest(query_runner.FETCH_TIMEOUT_SECONDS + 1)
        group.kill(node.raft.id)
        assert stalled.caller.run(group.elect(), "order") == 1

    stalled.run(meanwhile)
    group.rest(REPORT_LIFETIME_SECONDS)
    assert result_of(quote_on(group.elect())) == (1, 1)


def test_slow_query_that_cannot_be_forked_finishes_on_a_follower() -> None:
    stalled = Stalled(can_fork=False)
    stalled.run(lambda: stalled.keep_fetching(pausing.MAX_QUERY_PAUSE_SECONDS + 2))
    assert result_of(stalled.fetch()) == (7, 0)


def test_an_endless_query_that_cannot_be_forked_is_not_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(query_runner, "MAX_FOLLOWER_STALL_SECONDS", 15.0)
    stalled = Stalled(can_fork=False)

    def meanwhile() -> None:
        stalled.keep_fetching(query_runner.MAX_FOLLOWER_STALL_SECONDS - 0.5)
        answers = stalled.fetch()
        with pytest.raises(rayraft.QueryAborted, match="the node restarts"):
            stalled.group.rest(1.0)
        assert status_of(answers) is Status.OK
        with pytest.raises(rayraft.QueryAborted, match="could not run in a forked process"):
            result_of(answers)

    stalled.run(meanwhile)


@pytest.mark.parametrize("can_fork", [False, True])
def test_query_of_a_reshard_has_no_time_limit(can_fork: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(query_runner, "MAX_QUERY_PAUSE_SECONDS", 0.5)
    monkeypatch.setattr(query_runner, "MAX_FOLLOWER_STALL_SECONDS", 1.0)
    stalled = Stalled(can_fork=can_fork)
    machine: Any = stalled.node.machine.queries
    machine._queries[READ_PAGE] = zone_of
    stalled.run(lambda: stalled.keep_fetching(4.0), READ_PAGE)
    assert result_of(stalled.fetch()) == 7


def test_waiting_for_an_endless_query_to_finish_raises_query_aborted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pausing, "MAX_QUERY_PAUSE_SECONDS", 0.0)
    stalled = Stalled()

    def meanwhile() -> None:
        with pytest.raises(rayraft.QueryAborted, match="the node restarts"):
            stalled.node.apply_pause.wait()

    stalled.run(meanwhile)


# --- planted bugs -----------------------------------------------------------------------------------------------------


def interrupts_the_query(patch: pytest.MonkeyPatch) -> None:
    def take_over(_: object, job: object, question: object, node_thread: int, call: UserCall) -> None:
        until(lambda: TABLE)
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(node_thread), ctypes.py_object(TimeoutError))

    patch.setattr(query_runner.QueryRunner, "_take_over", take_over)


def applies_during_the_query(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(pausing.ApplyPause, "pause_for_reader", lambda *_, **__: None)


def keeps_leadership(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("rayraft.replica.queries.stalls.QueryStalls.advance", lambda _: None)


def forks_during_the_query(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("rayraft.replica.memory.forked.is_user_code_running", lambda: False)


@pytest.mark.parametrize(
    ("plant", "check"),
    [
        (interrupts_the_query, check_a_slow_query_runs_to_its_end),
        (applies_during_the_query, check_a_slow_query_runs_to_its_end),
        (keeps_leadership, check_a_stalled_leader_transfers_leadership),
        (forks_during_the_query, check_no_fork_sees_a_half_built_table),
    ],
)
def test_slow_query_checks_catch_each_planted_bug(
    plant: Callable[[pytest.MonkeyPatch], None], check: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises((AssertionError, pytest.fail.Exception)):
        check()
