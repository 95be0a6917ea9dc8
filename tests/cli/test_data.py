"""`rayraft get`, `put`, `delete`, `scan` and `call`."""

import datetime
import json
import shlex
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import numpy
import pytest
from typer.testing import CliRunner, Result

import rayraft
from rayraft.cli import app
from rayraft.cli.data import parse_json
from rayraft.cli.json_output import format_json
from tests.coordination.support import solo
from tests.sharding.support import Diary, spread
from tests.support import until

Use = Callable[[Any], Any]


@pytest.fixture
def use(monkeypatch: pytest.MonkeyPatch) -> Use:
    def use(handle: Any) -> Any:
        monkeypatch.setattr("rayraft.ray.session.ray_session", lambda *_, **__: nullcontext())
        monkeypatch.setattr("rayraft.cli.connection.connect", lambda *_, **__: handle)
        return handle

    return use


@pytest.fixture
def kv(use: Use) -> Iterator[Any]:
    with solo(rayraft.KeyValue, "kv") as group:
        yield use(group.connect())


def run(line: str, stdin: bytes | None = None) -> Result:
    return CliRunner().invoke(app, shlex.split(line), input=stdin)


def output(line: str, stdin: bytes | None = None) -> str:
    result = run(line, stdin)
    assert result.exit_code == 0, result.output
    return result.stdout


def test_put_get_and_delete_commands_round_trip_a_key(kv: Any) -> None:
    assert output("put kv a 007") == "OK\n"
    assert kv.get("a") == "007"
    assert output("get kv a") == "007\n"
    assert json.loads(output("get kv a --json")) == {"key": "a", "value": "007"}
    assert output("delete kv a") == "1\n"
    assert json.loads(output("delete kv a --json")) == {"deleted": 0}
    missing = run("get kv a")
    assert (missing.exit_code, missing.stdout) == (1, "")
    assert "has no key 'a'" in missing.stderr


def test_put_and_get_commands_preserve_json_text_and_binary_values(kv: Any) -> None:
    output("put kv none null --type json")
    assert output("get kv none") == "None\n"
    output("put kv list --type json", b'[1, {"a": 2}]\n')
    assert kv.get("list") == [1, {"a": 2}]
    for value_type, data in (("bytes", bytes(range(256))), ("text", "\x1b[31m[red]é\r\n".encode()), ("text", b"")):
        output(f"put kv raw --type {value_type}", data)
        assert run("get kv raw -n").stdout_bytes == data
    output("put kv -- negative -1")
    assert kv.get("negative") == "-1"


def test_key_put_with_a_ttl_expires(use: Use) -> None:
    with solo(rayraft.KeyValue, "kv") as group:
        group.stop_clock()
        kv = use(group.connect())
        output("put kv a b --ttl 1000")
        assert kv.contains("a")
        group.pass_time(2000)
        until(lambda: not kv.contains("a"))


def test_write_with_a_stale_fencing_token_is_rejected(kv: Any) -> None:
    output("put kv a new --fence lock:2")
    for line in ("put kv a old", "delete kv a", "delete kv a --prefix", "call kv put a old"):
        assert run(f"{line} --fence lock:1").exit_code == 1
    assert kv.get("a") == "new"


def check_paging(kv: Any) -> None:
    keys = [f"k{number:02}" for number in range(10)]
    assert output(f"call kv put_many '{json.dumps(dict.fromkeys(['a', *keys, 'z'], 1))}' --chunked") == ""
    for size in (1, 5, 7, 100):
        assert output(f"scan kv k --keys-only --page-size {size}").split() == keys
    cut = run("scan kv k --keys-only --limit 4 --page-size 3")
    assert cut.stdout.split() == keys[:4]
    assert cut.stderr == "stopped after 4 keys, but there are more: continue with --start=k03\n"
    rest = run("scan kv k --keys-only --limit 6 --start=k03")
    assert (rest.stdout.split(), rest.stderr) == (keys[4:], "")
    assert output("delete kv k --prefix") == "10\n"
    assert output("scan kv") == "a\t1\nz\t1\n"
    assert output("put kv a b") + output("get kv a") + output("call kv count") == "OK\nb\n2\n"


def test_scan_paginates_and_reports_truncated_output(kv: Any) -> None:
    check_paging(kv)


def test_data_commands_work_on_a_sharded_store(use: Use) -> None:
    with spread(1, 3, rayraft.KeyValue) as shards:
        check_paging(use(shards.handle()))
        assert "--chunked" in run("""call kv put_many '{"a": 1, "b": 2, "c": 3, "d": 4}'""").stderr


def test_scan_prints_one_line_per_key(kv: Any) -> None:
    kv.put_many({"": "empty", "a\tb": "two\nlines", "c": b"\xff"})
    assert output("scan kv --page-size 1") == "\tempty\n'a\\tb'\t'two\\nlines'\nc\tb'\\xff'\n"
    assert [json.loads(line) for line in output("scan kv --json").splitlines()] == [
        {"key": "", "value": "empty"},
        {"key": "a\tb", "value": "two\nlines"},
        {"key": "c", "value": "/w=="},
    ]
    assert output("scan kv nothing") == ""


def test_call_parses_arguments_as_json_or_falls_back_to_strings(use: Use) -> None:
    with solo(Diary, "diary") as group:
        diary = use(group.connect())
        for argument in ("7", "'\"7\"'", "NaN", "{ann}/x", "a=b", "'[null]'", "-- -1"):
            output(f"call diary note ann {argument}")
        assert output("call diary note -k what=true --kwarg who=ann") == "8\n"
        assert diary.read("ann") == [7, "7", "NaN", "{ann}/x", "a=b", [None], -1, True]
        assert json.loads(output("call diary read ann --json")) == diary.read("ann")
        refused = run("get diary ann")
        assert refused.exit_code == 2
        assert "rayraft call diary METHOD" in refused.stderr


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("put kv a {b --type json", 2, "not valid JSON"),
        ("put kv a", 2, "--type bytes"),
        ("put kv a b --ttl 0", 2, "--ttl must be a positive"),
        ("get kv a --timeout -1", 2, "timeout"),
        ("delete kv '' --prefix", 2, "would delete every key"),
        ("call kv close", 2, "has no method 'close': use one of commit, "),
        ("call kv get -k key", 2, "must be NAME=ARG"),
        ("call kv get -k key=a -k key=b", 2, "given twice"),
        ("call kv put 1 2", 1, "put raised TypeError: a key must be a string"),
        ("call kv get", 1, "key"),
    ],
)
def test_invalid_command_prints_a_one_line_error(kv: Any, line: str, code: int, message: str) -> None:
    result = run(line, b"\xff")
    assert (result.exit_code, result.stdout, result.stderr.count("\n")) == (code, "", 1)
    assert message in result.stderr
    assert kv.count() == 0


@dataclass
class Point:
    at: Any


def test_non_json_python_values_are_formatted_as_valid_json() -> None:
    cycle: list[Any] = []
    cycle.append(cycle)
    value = [{(1, 2): {3}}, float("nan"), Point(datetime.date(2030, 1, 2)), numpy.arange(2), cycle, range(2), "\udc80"]
    expected = [{"(1, 2)": [3]}, "nan", {"at": "2030-01-02"}, [0, 1], ["[[...]]"], "range(0, 2)", "\udc80"]
    assert parse_json(format_json(value)) == expected
