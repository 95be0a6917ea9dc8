"""Jepsen's EDN histories are read in any layout, and `rayraft check-history` prints their verdicts in any locale."""

import os
import subprocess
import sys
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from typer.testing import CliRunner

from rayraft.cli import app
from rayraft.errors import BadHistory
from rayraft.lab.history import check
from rayraft.lab.history.edn import Parser, Symbol
from rayraft.lab.history.formats import parse
from tests.docs.pages import ROOT, blocks
from tests.docs.session import matches


def events(*lines: str) -> list[str]:
    """Expand lines of the form ``PROCESS TYPE FUNCTION VALUE`` into maps."""
    return ["{{:process {}, :type :{}, :f :{}, :value {}}}".format(*line.split(" ", 3)) for line in lines]


def edn(*lines: str) -> str:
    return "\n".join(events(*lines))


def verdict(text: str) -> str:
    model, history = parse(text)
    return str(check(history, model))


ERROR = r""":exception #error {:cause "no \"quorum\" ; ]}" :via [{:type java.io.IOException :at [a.B$c run "B.java" 7]}]
 :data {[1 2] #{:n1 "n2"}, {:a 1} #object[java.net.Socket 0x5f2c "Socket[]"], :c \], :r #"\d+", :n ##NaN}}"""
LAYOUTS = {
    "lines": "\n".join,
    "one line": lambda maps: f"[{' '.join(maps)}]",
    "vector": lambda maps: "[\n" + "\n ".join(maps) + "\n]",
    "list": lambda maps: "(" + ",\r\n".join(maps) + ")",
    "multi-line maps": lambda maps: "\n".join(maps).replace(", ", "\n ").replace("{", "{\n"),
    "records": lambda maps: "\n".join(f"#jepsen.history.Op{event}" for event in maps),
    "comments": lambda maps: '; a "comment [\n[' + " ; }\n #_ {:process 9} #_#_ 1 2 ".join(maps) + " #_ 3] ; end",
    "exceptions": lambda maps: "\n".join(f"{event[:-1]}, {ERROR}}}" for event in maps),
}


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(("result", "expected"), [(4, "yes"), (3, "no")])
def test_every_edn_layout_gives_the_same_verdict(layout: str, result: int, expected: str) -> None:
    maps = events(
        *("0 invoke write 3", "0 ok write 3", ':nemesis info start [:isolated {"n1" #{"n2"}}]', ":clock info bump 5"),
        *("1 invoke cas [3 4]", "1 ok cas [3 4]", "0 invoke read nil", f"0 ok read {result}"),
    )
    assert verdict(LAYOUTS[layout](maps)) == f"{expected} (3 operations, 1 keys)"


@pytest.mark.parametrize(
    ("middle", "result", "expected"),
    [
        (("1 invoke cas [3 4]", "1 fail cas [3 4]"), "3", "yes"),  # a failure does not imply a failed comparison
        (("1 invoke cas [3 4]", "1 fail cas [3 4]"), "4", "no"),
        (("1 invoke write 4", "1 info write :timed-out"), "3", "yes"),
        (("1 invoke write 4", "1 info crash nil"), "4", "yes"),
        (("1 invoke write 4",), "4", "yes"),
        ((), "nil", "no"),  # a lost write
        (("1 invoke write :a", "1 ok write :a"), ":a", "yes"),
        (("1 invoke write :a", "1 ok write :a"), '"a"', "no"),
        (("1 invoke write {:a [1]}", "1 ok write {:a [1]}"), "{:a (1)}", "yes"),
    ],
)
def test_checker_follows_jepsen_semantics_for_fail_and_info_events_and_value_equality(
    middle: tuple[str, ...], result: str, expected: str
) -> None:
    text = edn("0 invoke write 3", "0 ok write 3", *middle, "0 invoke read nil", f"0 ok read {result}")
    assert verdict(text).startswith(expected)


@pytest.mark.parametrize(("result", "expected"), [("4", "yes"), ("5", "no")])
def test_key_value_tuples_are_checked_as_independent_registers(result: str, expected: str) -> None:
    text = edn(
        *("0 invoke write [1 3]", "0 ok write [1 3]", "0 invoke cas [1 [3 4]]", "0 ok cas [1 [3 4]]"),
        *("0 invoke write [2 5]", "0 info write nil", "1 invoke read [1 nil]", f"1 ok read [1 {result}]"),
    )
    assert verdict(text) == f"{expected} (4 operations, 2 keys)"


LOG_PREFIXES = {
    "console": "INFO [2031-02-03 04:05:06,789] jepsen worker 0 - jepsen.{} ",
    "file": "2031-02-03 04:05:06,789{{GMT}}\tINFO\t[jepsen worker 0] jepsen.{}: ",
    "container": "control | INFO [2031-02-03 04:05:06,789] jepsen worker 0 - jepsen.{} ",
    "undated": "INFO  jepsen.{} - ",
}
LOGGED_EVENTS = [
    "0\t:invoke\t:write\t[7 3]",
    "0\t:ok\t:write\t[7 3]",
    ':nemesis\t:info\t:start\tCut off {"n1" 2nd',
    "1\t:invoke\t:cas\t[7 [3 4]]",
    "1\t:fail\t:cas\t[7 [3 4]]\t[:no-leader 1st]",
    "2\t:invoke\t:write\t[7 5]",
    '2\t:info\t:write\t[7 5]\tindeterminate: "read timed out',
    "1\t:invoke\t:read\t[7 nil]",
]


@pytest.mark.parametrize("prefix", LOG_PREFIXES.values(), ids=LOG_PREFIXES)
@pytest.mark.parametrize("logger", ["util", "print"])
@pytest.mark.parametrize(("result", "expected"), [(3, "yes"), (4, "no"), (5, "yes")])
def test_whole_log_of_a_test_is_read_with_any_prefix(prefix: str, logger: str, result: int, expected: str) -> None:
    lines = [prefix.format("core") + "Running test:", ' {:name "store"}', prefix.format("util") + "Waiting for n1"]
    lines += [prefix.format(logger) + event for event in (*LOGGED_EVENTS, f"1\t:ok\t:read\t[7 {result}]")]
    lines += [prefix.format("core") + "{:last-op", " :type :ok :f :read}"]
    assert verdict("\r\n".join(lines)) == f"{expected} (3 operations, 1 keys)"


@pytest.mark.parametrize("separator", ["\t", "    "])
@pytest.mark.parametrize(("result", "expected"), [(3, "yes"), (4, "no")])
def test_events_without_a_prefix_are_read(separator: str, result: int, expected: str) -> None:
    text = "\n".join([*LOGGED_EVENTS, f"1\t:ok\t:read\t[7 {result}]"])
    assert verdict(text.replace("\t", separator)) == f"{expected} (3 operations, 1 keys)"


@pytest.mark.parametrize(("prefix", "expected"), [("console", "yes"), ("undated", "no")])
def test_failed_cas_is_a_failed_comparison_only_in_an_undated_log(prefix: str, expected: str) -> None:
    lines = ("0 :invoke :write 3", "0 :ok :write 3", "0 :invoke :cas [3 4]", "0 :fail :cas [3 4]")
    assert verdict("\n".join(LOG_PREFIXES[prefix].format("util") + line for line in lines)).startswith(expected)


def test_register_whose_values_are_pairs_is_checked_as_one_key() -> None:
    writes = ("0 invoke write [1 3]", "0 ok write [1 3]", "0 invoke write [2 4]", "0 ok write [2 4]")
    assert verdict(edn(*writes, "0 invoke read nil", "0 ok read [1 3]")) == "no (3 operations, 1 keys)"


def test_key_field_splits_a_history_into_separate_registers() -> None:
    text = edn("0 invoke write 3 :key :a", "0 ok write 3 :key :a", "0 invoke read nil :key :b", "0 ok read nil :key :b")
    assert verdict(text) == "yes (2 operations, 2 keys)"


@pytest.mark.parametrize("text", ["[]", edn(":nemesis info kill nil")])
def test_history_without_client_operations_is_linearizable(text: str) -> None:
    assert verdict(text) == "yes (0 operations, 0 keys)"


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("(-1 +2 3N 1.5e3 2.5M 1/3 0x1F)", (-1, 2, 3, 1500.0, 2.5, Fraction(1, 3), 31)),
        (r'"a\n\\n\u00e9\ud83d\ude00"', "a\n\\né😀"),
        ("[nil true :a/b - \\(]", (None, True, Symbol(":a/b"), Symbol("-"), Symbol("\\("))),
        ('#inst "2020-01-01"', "2020-01-01"),
    ],
)
def test_edn_parser_reads_numbers_strings_symbols_and_tagged_values(text: str, value: Any) -> None:
    assert list(Parser(text).values()) == [value]


READ = edn("0 invoke read nil") + "\n"


@pytest.mark.parametrize(
    ("text", "line", "problem"),
    [
        (READ + edn("1 invoke acquire nil"), 2, "unsupported function :acquire (a mutex history). Only registers"),
        (edn("1 invoke txn [[:r 1 nil] [:w 1 2]]"), 1, "multi-register or transaction"),
        (edn("1 invoke read [7 [[:r 1 nil]]]"), 1, "unsupported multi-key transaction"),
        ("[" + READ, 1, "'[' has no closing ']'"),
        (READ + "{:process 1\n:type", 2, "truncated"),
        (READ + '{:error\n"cut', 3, "no closing quote"),
        (READ + "{:process 1\n:type]", 3, "unexpected ']'"),
        (READ + "{:process 1\n:type}", 2, "a key without a value"),
        (READ + "#tag", 2, "expected a value after"),
        (READ + "{:process 1\n:type :invoke :f :write}", 2, "the write has no :value"),
        (edn("0 invoke read [1 nil]", "0 ok read [2 3]"), 2, "must return [key value]"),
        (edn("0 invoke write 1/0"), 1, "invalid number"),
        ("; nothing", 1, "only comments"),
        pytest.param("[" * 5000, 1, "nested more than", id="deep"),
    ],
)
def test_edn_parse_error_names_the_line_and_the_problem(text: str, line: int, problem: str) -> None:
    with pytest.raises(BadHistory, match=f"^history, line {line}: ") as caught:
        parse(text)
    assert problem in str(caught.value)


@settings(max_examples=100, deadline=None)
@given(st.text('[](){}#_"\\;: \n1a/M', max_size=12))
def test_arbitrary_edn_value_is_parsed_or_raises_bad_history(value: str) -> None:
    try:
        verdict(edn(f"0 invoke write {value}", "0 ok write 1"))
    except BadHistory as error:
        problem = str(error)
    else:
        return
    assert problem.startswith("history, line ")


@pytest.mark.parametrize(
    ("options", "code"), [([], 1), (["0"], 0), (["1"], 1), (["zero"], 2), (["0 1"], 2), (["["], 2)]
)
def test_initial_option_sets_the_registers_starting_value(tmp_path: Path, options: list[str], code: int) -> None:
    path = tmp_path / "history.edn"
    path.write_text(edn("0 invoke read nil", "0 ok read 0"))
    result = CliRunner().invoke(app, ["check-history", str(path), *(f"--initial={value}" for value in options)])
    assert result.exit_code == code, result.output


def test_documented_example_histories_give_the_documented_verdicts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    examples = {block.title: block.text for block in blocks(ROOT / "docs/contributing/testing.md")}
    for name in ("stale.edn", "register.log"):
        Path(name).write_text(examples[name])
    exec(examples["record.py"], {})
    assert CliRunner().invoke(app, ["check-history", "history.jsonl", "register.log"]).exit_code == 0
    result = CliRunner().invoke(app, ["check-history", "stale.edn"])
    assert result.exit_code == 1
    assert matches(examples["rayraft check-history stale.edn"].replace("0.00 s", "..."), result.output)


@pytest.mark.long
def test_check_history_escapes_non_ascii_output_in_an_ascii_locale(tmp_path: Path) -> None:
    path = tmp_path / "é.edn"
    path.write_text(edn("0 invoke read nil", '0 ok read "雪 :smile: [red]"'), encoding="utf-8")
    environment = {**os.environ, "LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0", "PYTHONIOENCODING": ""}
    command = [sys.executable, "-m", "rayraft.cli", "check-history", str(path)]
    done = subprocess.run(command, env=environment, capture_output=True)
    assert (done.returncode, done.stderr) == (1, b"")
    assert rb"read => '\u96ea :smile: [red]'" in done.stdout
