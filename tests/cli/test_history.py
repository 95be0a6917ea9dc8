"""`rayraft history` lists what was applied, and its times select exact points of an archive."""

import json
import pickle
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from rayraft.archive.records import RecordKind
from rayraft.archive.restore_time import parse_restore_time
from rayraft.archive.restoring import point_at
from rayraft.cli.history import Search, read_history
from rayraft.cli.log_sources import LogSource, archived_log
from rayraft.machine.calls import BROADCAST_CALL, REJECTED_CALL, encode_call, encode_fenced, encode_keyed
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.sharding.routes import MODIFY_COMMAND
from rayraft.machine.streamed_queries import to_streamed
from rayraft.machine.timer_calls import FIRE_TIMER_COMMAND
from rayraft.machine.wire.requests import (
    CommandBatch,
    Fragment,
    encode_batch,
    encode_open_session,
    encode_request,
    encode_timer_request,
)
from rayraft.raft.repairs import Repair, encode_repair
from rayraft.raft.types import Entry, EntryKind
from tests.archive.leader import ScriptedLeader
from tests.archive.support import History
from tests.cli.support import invoke

START_MS = 1_700_000_000_000


@dataclass
class Order:
    item: str


class Explosive:
    def __reduce__(self) -> tuple[Any, ...]:
        return sys.exit, ("unpickled",)


def call(method: str, *args: Any, **kwargs: Any) -> bytes:
    return encode_call(method, args, kwargs)


def request(number: int, *calls: bytes, session: int = 7) -> bytes:
    return encode_request(session, number, 0, calls)


def entry(index: int, requests: list[bytes] | Fragment, time_ms: int | None = None) -> Entry:
    time_ms = time_ms or START_MS + index
    return Entry(index, 1, EntryKind.COMMAND, encode_batch(CommandBatch(time_ms, requests, wall_time=time_ms)))


def source(entries: list[Entry], group: str = "shop") -> LogSource:
    first = entries[0].index
    return LogSource(group, first, entries[-1].index, 0.0, lambda index: iter(entries[index - first :]))


def listed(*sources: LogSource, method: str | None = None, since_ms: float = 0, limit: int = 20) -> list[str]:
    commands = read_history([*sources], Search(method, since_ms, limit))["commands"]
    return [f"{each['method']}({each['arguments']})" for each in commands]


def local_instance() -> Any:
    @dataclass
    class Local:
        size: int

        def grow(self) -> None:
            self.size += 1

    return Local(3)


@pytest.mark.parametrize(
    ("encoded", "expected"),
    [
        (call("put", "a", [1, 2], {"b": None}), "put('a', [1, 2], {'b': None})"),
        (call("add", Order("tea"), count=2), "add(Order(item='tea'), count=2)"),
        (call("add", local_instance()), "add(Local(size=3))"),
        (call("add", Explosive()), "add(exit('unpickled'))"),
        (call("clear", hard=True), "clear(hard=True)"),
        (encode_call("put", ("a", Order("tea")), {}, {1: False}), "put('a', Order(item='tea'))"),
        (encode_call("put", ("a", Order("tea")), {"ttl": 5.0}, {1: False}), "put('a', Order(item='tea'), ttl=5.0)"),
        (encode_keyed(0, "k", b"", encode_fenced("lock", 1, call("pay", 5))), "pay(5)"),
        (call(BROADCAST_CALL, 3, call("clear")), "clear()"),
        (call(UPGRADE_COMMAND, 2, pickle.dumps(Order), True), "rayraft.upgrade(from version 2)"),
        (call(MODIFY_COMMAND, "fix", "a", lambda state, rows: None, [1]), "rayraft.modify(fix, [1], key='a')"),
        (call(FIRE_TIMER_COMMAND, 4), "rayraft.after(4)"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_call_is_described_and_found_by_its_method(encoded: bytes, expected: str) -> None:
    log = source([entry(1, [request(1, encoded, call("other", Order("add put")))])])
    assert listed(log, method=expected.partition("(")[0]) == [expected]


@pytest.mark.parametrize(
    "value", [[Order("x")] * 9999, {n: n for n in range(9999)}, "x" * 10**6, [0.5] * 9999], ids=type
)
@pytest.mark.parametrize("before", [(), (Order("tea"),), (1, 2, 3, Order("tea"))])
def test_large_arguments_are_cut(value: Any, before: tuple[Any, ...]) -> None:
    [text] = listed(source([entry(1, [request(1, call("load", *before, value))])]), method="load")
    assert text.endswith("…)")
    assert len(text) <= len("load()") + 100
    assert ("Order(item='tea')" in text) == bool(before)


def test_calls_that_were_not_applied_are_left_out() -> None:
    first, second = request(1, call("a"), call("poison")), request(2, call("b"))
    entries = [
        entry(1, [encode_open_session(1, 0), first, request(3, call("early"))]),
        entry(2, [first, second, second, request(1, call("c"), session=8)]),
        entry(3, [request(3, to_streamed(call("get", "key")), call(REJECTED_CALL, "why"))]),
        entry(4, [encode_timer_request([call(FIRE_TIMER_COMMAND, 1)])]),
        Entry(5, 1, EntryKind.REPAIR, encode_repair(Repair(1, (1, 1)))),
    ]
    assert listed(source(entries)) == ["a()", "b()", "c()", "rayraft.after(1)"]


def test_fragmented_command_is_listed_once_at_its_last_entry() -> None:
    data = request(1, call("load", "x" * 30))
    head, tail = Fragment(0, len(data), data[:20]), Fragment(20, len(data), data[20:], 1)
    entries = [entry(index, each) for index, each in enumerate([tail, head, head, tail], 1)]
    [found] = read_history([source(entries)], Search(None, 0, 20))["commands"]
    assert (found["index"], found["method"]) == (4, "load")


def test_long_log_is_read_only_as_far_back_as_needed() -> None:
    entries = [entry(n, [request(n, call("rare" if n == 5 else "add", n))]) for n in range(1, 6001)]
    indexes = set()

    def entries_from(index: int) -> Iterator[Entry]:
        for each in entries[index - 1 :]:
            indexes.add(each.index)
            yield each

    log = source(entries)._replace(entries_from=entries_from)
    assert listed(log, limit=2) == listed(log, since_ms=START_MS + 5999) == ["add(5999)", "add(6000)"]
    assert 3000 not in indexes
    assert listed(log, method="rare") == ["rare(5)"]


def test_shards_are_merged_by_time() -> None:
    first = source([entry(n, [request(n, call("a", n))], START_MS + 2 * n) for n in (1, 2)])
    second = source([entry(9, [request(1, call("b"))], START_MS + 3)], "shop#1")
    assert listed(first, second, limit=2) == ["b()", "a(2)"]


def test_entry_without_a_unix_time_gets_an_estimate_and_no_restore_time() -> None:
    undated = Entry(1, 1, EntryKind.COMMAND, encode_batch(CommandBatch(5000, [request(1, call("put"))])))
    [found] = read_history([source([undated])._replace(clock_offset=60.0)], Search(None, 0, 20))["commands"]
    assert (found["time"], found["time_is_estimate"], found["before"]) == (65.0, True, None)


@pytest.mark.parametrize("commit_delay", [0.0, 0.5, 30.0])
def test_times_select_exact_points_even_for_commands_that_an_upload_overtook(commit_delay: float) -> None:
    leader = ScriptedLeader()
    for number in range(1, 13, 4):
        proposed = round(leader.now * 1000) + 1
        leader.now += 0.01
        leader.log.append(Entry(len(leader.log) + 1, 1, EntryKind.NOOP))
        leader.run(commit_delay)
        # The two clocks are rounded separately, so either may advance without the other.
        for step, (log_ms, wall_ms) in enumerate([(0, 0), (0, 1), (1, 1), (2, 2)]):
            batch = CommandBatch(proposed + log_ms, [request(number + step, call("add"))], wall_time=proposed + wall_ms)
            leader.log.append(Entry(len(leader.log) + 1, 1, EntryKind.COMMAND, encode_batch(batch)))
        leader.run(40.0)
    commands = read_history([archived_log(leader.chain)], Search(None, 0, 20))["commands"]
    assert len(commands) == 12

    def restored_count(time: float) -> int:
        point = point_at(leader.chain, leader.head, time)
        assert leader.restore(point).last_index() == point.last_index + 1
        return sum(each["index"] <= point.last_index for each in commands)

    for position, each in enumerate(commands):
        assert restored_count(each["before"]) == position - each["earlier_at_same_time"]
        assert restored_count(each["time"]) == sum(other["time"] <= each["time"] for other in commands)


def test_command_reads_an_archive_and_prints_text_safely(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    archive = History(tmp_path / "archive")
    keyed = encode_keyed(0, "\x1b[2J", b"", call("pay\n", "[red]\x1b[0m"))
    entries = [entry(1, [request(1, keyed)]), entry(2, [request(2, keyed, call("drop"))])]
    archive.append(RecordKind.SEGMENT, entries, last_index=2, first_segment=1, last_segment=1)
    monkeypatch.chdir(tmp_path)
    lines = invoke("history", "archive").stdout.splitlines()
    assert [line.strip() for line in lines] == [
        r"1  2023-11-14T22:13:20.001Z  pay\n('[red]\x1b[0m')  by 0000000000000007, key '\x1b[2J'",
        r"2  2023-11-14T22:13:20.002Z  pay\n('[red]\x1b[0m')  by 0000000000000007, repeated key '\x1b[2J'",
        "2  2023-11-14T22:13:20.002Z  drop()  by 0000000000000007",
        "",
        "The history of kv goes back to index 1, at 2023-11-14T22:13:20.001Z.",
        "A restore without the last command also lacks 1 earlier command of the same time.",
        "To restore an archive to just before the last command, use --at 2023-11-14T22:13:20.001Z",
    ]
    [found] = json.loads(invoke("history", "archive", "--method", "drop", "--json").stdout)["commands"]
    assert parse_restore_time(lines[-1].split()[-1]) == found["before"]
    assert "No commands found" in invoke("history", "archive", "--since", "10m").stdout
    assert invoke("history", "archive", "--since", "2023-11-14T22:13:20.002Z").stdout.count(" by ") == 2
    assert invoke("history", "archive", "--since", "yesterday").exit_code == 2
