"""Statistics per method: each call counts once, wherever it runs."""

import dataclasses
import io
import pickle
from collections import defaultdict
from typing import Any

import pytest

import rayraft
from rayraft.cli.top import render_methods
from rayraft.machine.api.decorators import command, query
from rayraft.machine.calls import decode_msgpack_call, encode_call, encode_keyed, encoded_names, may_call
from rayraft.machine.pickling.class_prefix import prefix_of
from rayraft.machine.sharding.routes import MODIFY_COMMAND
from rayraft.machine.statistics import recorder, timer
from rayraft.machine.statistics.record import MethodStats
from rayraft.machine.streamed_queries import to_streamed
from rayraft.machine.wire import large_results
from rayraft.machine.wire.requests import Consistency, encode_request
from rayraft.ray.reports import sum_method_stats
from tests.bench.support import text
from tests.cli.test_top import look
from tests.replica.support import Caller, Group, ask, result_of

CLOCK: defaultdict[str, float] = defaultdict(float)


class Shop:
    def __init__(self) -> None:
        self.items: list[Any] = []

    @command
    def add(self, item: Any, seconds: float = 0.0) -> None:
        CLOCK["now"] += seconds
        self.items.append(item)

    @command
    def count(self, seconds: float) -> int:
        CLOCK["now"] += seconds
        return len(self.items)

    @command(when=lambda self: self.items)
    def take(self) -> Any:
        return self.items.pop()

    @command
    def fail(self) -> None:
        raise ValueError("no")

    @command
    def fail_later(self) -> None:
        rayraft.after(0.1, self.fail)

    @query
    def read(self, size: int, seconds: float = 0.0) -> bytes:
        CLOCK["now"] += seconds
        return bytes(size)


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timer, "real_perf_counter", lambda: lambda: CLOCK["now"])


def stats(*groups: Group) -> dict[str, MethodStats]:
    return sum_method_stats(look(group, 0.0).reports for group in groups)


def calls(group: Group) -> dict[str, tuple[int, int]]:
    return {name: (each.calls, each.errors) for name, each in stats(group).items()}


def send(group: Group, *encoded: bytes) -> None:
    leader = group.elect()
    answers: list[bytes] = []
    leader.submit(encode_request(Caller(group, leader).session, 1, 0, encoded), answers.append)
    group.until(lambda: answers)


def test_command_counts_once_despite_replicas_retries_and_replays() -> None:
    group = Group(Shop)
    leader = group.elect()
    caller = Caller(group, leader)
    caller.run(leader, "add", 1)
    group.until(caller.repeat(leader, 1).copy)
    group.rest()
    leader.snapshots.rebuilder.rebuild(leader.raft.log.applied, needs_snapshot=False)
    follower = group.followers()[0].raft.id
    group.kill(follower)
    group.start(follower)
    group.until(group.all_equal)
    assert calls(group) == {"add": (1, 0)}
    group.isolate_leader()
    caller.run(group.elect(), "add", 2)
    group.cut = set()
    group.until(group.all_equal)
    assert calls(group) == {"add": (2, 0)}
    assert stats(group, group)["add"].calls == 4, "shards add up"


def test_each_call_of_a_packet_goes_to_its_own_method() -> None:
    group = Group(Shop)
    adds = [encode_call("add", (bytes(1000), 0.01), {}), encode_call("add", ({1},), {"seconds": 0.03})]
    adds.append(encode_keyed(0, "key", b"", encode_call("add", (1,), {})))
    others = [encode_call(name, (), {}) for name in ("take", "fail", "missing", MODIFY_COMMAND, "fail_later")]
    send(group, *others, *adds, b"\x01", b"\x90", b"\x91\x90")
    group.rest()
    assert calls(group) == {"add": (3, 0), "fail": (2, 2), "fail_later": (1, 0)}
    added = stats(group)["add"]
    assert (added.total_seconds, added.longest_seconds) == pytest.approx((0.04, 0.03))
    assert added.argument_bytes == sum(map(len, adds))


def test_store_counts_the_lookups_among_its_commands() -> None:
    group = Group()
    put = encode_call("put", ("a", bytes(1000)), {})
    send(group, put, to_streamed(encode_call("get", ("a",), {})), put)
    assert calls(group) == {"put": (2, 0), "get": (1, 0)}
    assert stats(group)["put"].result_bytes < 10 < 1000 <= stats(group)["get"].result_bytes


@pytest.mark.parametrize("place", ["inline", "large", "child"])
def test_query_counts_wherever_it_runs(place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    group = Group(Shop)
    group.start(1, fork_queries=place == "child")
    group.elect()
    group.rest()
    events: list[str] = []
    group[1].machine.stats.on_slow_call = events.append
    if place == "large":
        monkeypatch.setattr(large_results, "MAX_INLINE_RESULT_BYTES", 100)
    if place == "child":
        group[1].reads.query_runner._slow_methods.add("read")
    answers = ask(group[1], "read", 5000, 0.5, reads=Consistency.FOLLOWER)
    while not answers:  # the group's time stands still, so that the query cannot time out
        group.step(0.0)
    assert result_of(answers) == bytes(5000)
    found = stats(group)["read"]
    assert (found.calls, found.longest_seconds) == (1, pytest.approx(0.5, abs=0.05))
    assert 5000 < found.result_bytes < 5200
    assert len(events) == (place != "child")


def test_events_and_rows_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recorder, "monotonic", lambda: CLOCK["events"])
    totals = Group()[1].machine.stats
    events: list[str] = []
    totals.on_slow_call = events.append
    slow = MethodStats(calls=1, longest_seconds=0.25)
    for name in ("a", "a", *map(str, range(300))):
        totals.add({name: slow}, has_held_node=True)
    assert events[:2] == ["was held for 250 ms by a call of a()", "was held for 250 ms by a call of 0()"]
    assert len(events) == recorder.MAX_EVENTS
    assert len(totals.report()) == recorder.MAX_METHODS + 1
    CLOCK["events"] += recorder.EVENT_WINDOW_SECONDS
    totals.add({"a": slow}, has_held_node=True)
    assert len(events) == recorder.MAX_EVENTS + 1


@pytest.mark.parametrize(("item", "candidates"), [(1, ["count"]), ([0] * 30_000, [])], ids=["hashed", "too large"])
def test_only_a_costly_command_that_is_seen_to_change_nothing_is_a_candidate(item: Any, candidates: list[str]) -> None:
    group = Group(Shop)
    leader = group.elect()
    leader.machine.observer.sampling_tag = lambda term: leader.machine.digests.tag
    caller = Caller(group, leader)
    caller.run(leader, "add", item, 0.01)
    caller.run(leader, "count", 0.02)
    assert [name for name, each in stats(group).items() if each.is_query_candidate] == candidates
    [table, *hints] = render_methods({"shop": look(group, 0.0)})
    assert "count 1 0 20.0 ms 20.0 ms" in " ".join(text(table).split())
    assert len(hints) == len(candidates)


def test_modify_is_counted_and_reported_but_is_no_candidate() -> None:
    group = Group(Shop)
    for replica in (group.elect(), *group.followers()):
        replica.timing.log_time.start()
    group.rest()  # until every member has announced its rules
    leader = group.elect()
    leader.machine.observer.sampling_tag = lambda term: leader.machine.digests.tag
    events: list[str] = []
    leader.machine.stats.on_slow_call = events.append
    send(group, encode_call(MODIFY_COMMAND, ("count", None, Shop.count, 0.25), {}))
    assert calls(group) == {"rayraft.modify": (1, 0)}
    assert events == ["was held for 250 ms by a call of rayraft.modify()"]
    assert not stats(group)["rayraft.modify"].is_query_candidate


def test_status_holds_no_class_that_an_older_client_lacks_and_the_state_holds_no_statistics() -> None:
    group = Group(Shop)
    send(group, encode_call("add", (1,), {}))
    group.until(group.all_equal)
    assert b"MethodStats" not in pickle.dumps(group.elect().status())
    streams = [io.BytesIO() for _ in group.replicas]
    for replica, stream in zip(group.replicas.values(), streams, strict=True):
        replica.machine.machine.save(stream)
    assert len({stream.getvalue() for stream in streams}) == 1


def test_call_that_starts_with_its_script_classes_is_counted_and_compared() -> None:
    @dataclasses.dataclass
    class Item:
        number: int

    encoded = [encode_call("add", (Item(number),), {}) for number in range(6)]
    assert prefix_of(decode_msgpack_call(encoded[-1])) is not None
    assert may_call(encoded[-1], encoded_names("add"))
    group = Group(Shop)
    for replica in (group.elect(), *group.followers()):
        replica.timing.log_time.start()
    group.rest()  # until every member has announced its rules
    send(group, *encoded)
    assert calls(group) == {"add": (6, 0)}
    assert group.elect().machine.machine.observer._counts == {"add": 6}
