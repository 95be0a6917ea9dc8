"""The three formats are read correctly, and the error for a broken line names the line."""

from pathlib import Path

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings

from rayraft.errors import BadHistory
from rayraft.lab.history import History, Kind, Operation, Verdict, check
from rayraft.lab.history.formats import VERSION, _NativeHeader, parse, read
from rayraft.lab.history.models import KeyValueEntry, Model, Register, Text
from tests.lab.history import support
from tests.lab.history.support import histories


def jepsen(*lines: str) -> str:
    return "".join(f"INFO  jepsen.util - {line}\n" for line in lines)


def edn(*fields: str) -> str:
    return "".join(f"{{{line}}}\n" for line in fields)


REGISTER = jepsen(
    "0\t:invoke\t:write\t3",
    "1\t:invoke\t:read\tnil",
    "0\t:ok\t:write\t3",
    "1\t:ok\t:read\t3",
    "2 :invoke :cas [3 -4]",
    "3 :invoke :cas [9 1]",
    "4 :invoke :write 8",
    "5 :invoke :read nil",
    "6 :invoke :write 7",
    ":nemesis :info :start nil",
    "2 :ok :cas [3 -4]",
    "3 :fail :cas [9 1]",
    "4 :info :write :timed-out",
    "5 :fail :read :timed-out",
    "6 :fail :write :refused",
    "7 :invoke :read nil",
    "7 :info :read :timed-out",
    "8 :invoke :cas [0 1]",
    "8 :fail :cas :timed-out",
    "9 :invoke :cas [1 2]",
)


def test_jepsen_register_log_is_parsed_into_operations() -> None:
    recorded = parse(REGISTER)
    assert isinstance(recorded.model, Register)
    found = {one.client: (one.kind, one.input, one.output, one.is_open) for one in recorded.history.operations}
    assert found == {
        0: (Kind.WRITE, 3, None, False),
        1: (Kind.READ, None, 3, False),
        2: (Kind.CAS, (3, -4), True, False),
        3: (Kind.CAS, (9, 1), False, False),  # refused by the comparison
        4: (Kind.WRITE, 8, None, True),
        7: (Kind.READ, None, None, True),  # the checker ignores it
        9: (Kind.CAS, (1, 2), None, True),  # never completed
    }
    assert check(recorded.history, recorded.model).verdict is Verdict.LINEARIZABLE


def test_edn_log_of_string_operations_is_parsed_with_the_text_model() -> None:
    text = edn(
        ':process 0, :type :invoke, :f :put, :key "a b", :value "x, \\"y\\" [1]\\n"',
        ':process 1, :type :invoke, :f :get, :key "a b", :value nil',
        ':type :ok, :process 0, :f :put, :value "x, \\"y\\" [1]\\n", :key "a b"',
        ':process 1 :type :ok :f :get :key "a b" :value ""',
        ':process 0, :type :invoke, :f :append, :key "7", :value "z"',
        ':process 0, :type :info, :f :append, :key "7", :value "z"',
        ':process 2, :type :invoke, :f :get, :key "7", :value nil',
        ':process 2, :type :ok, :f :get, :key "7", :value nil',
    ).replace("\n", "\r\n\r\n")
    recorded = parse(text)
    assert isinstance(recorded.model, Text)
    found = sorted((one.key, one.kind.value, one.input, one.output, one.is_open) for one in recorded.history.operations)
    assert found == [
        ("7", "append", "z", None, True),
        ("7", "read", None, "", False),
        ("a b", "read", None, "", False),
        ("a b", "write", 'x, "y" [1]\n', None, False),
    ]
    report = check(recorded.history, recorded.model)
    assert str(report) == "yes (4 operations, 2 keys)"


OWN = """{"rayraft_history":1,"model":"key-value"}
{"client":1,"kind":"append","key":"k","input":[1,[2]],"output":1,"invoked":0.5,"returned":1.5}

{"client":"b","kind":"cas","key":"k","input":[null,5],"invoked":2}
"""


def test_native_jsonl_history_is_parsed_into_operations() -> None:
    recorded = parse(OWN)
    assert isinstance(recorded.model, KeyValueEntry)
    assert recorded.history.operations == [
        Operation(1, Kind.APPEND, "k", (1, (2,)), 1, 0.5, 1.5),
        Operation("b", Kind.CAS, "k", (None, 5), None, 2),
    ]


def write(path: Path, history: History, model: Model) -> None:
    """Write a history in rayraft's own format."""
    path.write_bytes(msgspec.json.Encoder().encode_lines([_NativeHeader(VERSION, model.name), *history.operations]))


@settings(max_examples=50, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(histories())
def test_native_format_round_trips_a_history(tmp_path: Path, history: History) -> None:
    path = tmp_path / "history.jsonl"
    write(path, history, KeyValueEntry())
    again = read(path)
    assert isinstance(again.model, KeyValueEntry)
    assert sorted(map(str, again.history.operations)) == sorted(map(str, history.operations))
    assert all(one in history.operations for one in again.history.operations)


@pytest.mark.parametrize("model", [Register(), Text()])
def test_native_format_round_trips_the_model(tmp_path: Path, model: Model) -> None:
    write(tmp_path / "history", History([support.read("", 0, 1)]), model)
    assert type(read(tmp_path / "history").model) is type(model)


A = ':process 0, :type :invoke, :f :append, :key "0", :value "x"'


@pytest.mark.parametrize(
    ("text", "line", "problem"),
    [
        ("", 0, "is empty"),
        ("\n\nhello", 3, "unknown format"),
        (jepsen("0 :invoke :read nil", "1 :invoke :push 1"), 2, "unsupported function :push"),
        (jepsen("0 :invoke :append 1"), 1, "unsupported function :append"),
        (jepsen("0 :invoke :read nil", "0 :invoke :read nil"), 2, "before its previous one has completed"),
        (jepsen("0 :ok :read nil"), 1, "never invoked"),
        (jepsen("0 :invoke :read nil", "0 :ok :write 1"), 2, "completes a different operation"),
        (jepsen("0 :invoke :read nil", "0 :maybe :read 1"), 2, "unknown type 'maybe'"),
        (jepsen("0 :invoke :cas [1 2 3]"), 1, "a cas takes"),
        (jepsen("0 :invoke :cas [1 2"), 1, "cannot parse"),
        (jepsen("0 :invoke :cas 1 2]"), 1, "cannot parse"),
        (jepsen("0 :invoke :read"), 1, "a process, a type, a function and a value"),
        (jepsen("0 :invoke :write 3x"), 1, "cannot parse"),
        ("0 :invoke :read nil\nand so on", 2, "a process, a type, a function and a value"),
        (2 * ("INFO  jepsen.core - Running test:\n" + jepsen("0 :invoke :read nil")), 3, "a second test starts"),
        (
            jepsen("0 :invoke :write 1", "0 :info :write :timed-out", "0 :invoke :read nil"),
            3,
            "before its previous one has completed",
        ),
        (edn(A, ":process 1"), 2, "a map of :process"),
        (edn(A, A.replace("0,", "1,").replace('"x"', "5")), 2, "invalid value for append"),
        (edn(A)[:-2], 1, "has no closing"),
        (edn(A) + '{"a" 1}', 2, "a map of :process"),
        ('[\n  {"type": "invoke"}\n]', 1, "unknown format"),
        ('{"client": 1}', 1, "must be a header"),
        ('{"client": 1}', 1, "unknown field `client`"),
        (OWN.replace(":1,", ":2,", 1), 1, "version 2"),
        (OWN.replace("key-value", "queue"), 1, "unknown model 'queue'"),
        (OWN.replace('"cas"', '"pop"'), 4, "'pop' - at `$.kind`: use read, write, cas"),
        (OWN.replace("1.5", "0.25"), 2, "before it was invoked"),
        (OWN.replace("[null,5]", "[5]"), 4, "the expected and the new value"),
        (OWN.replace("[1,[2]]", "[{}]"), 2, "cannot be a map"),
        (OWN.replace("[1,[2]]", "[1"), 2, "JSON is malformed"),
    ],
)
def test_parse_error_names_the_line_and_the_problem(text: str, line: int, problem: str) -> None:
    with pytest.raises(BadHistory, match="it") as caught:
        parse(text, "it")
    assert problem in str(caught.value)
    assert caught.value.line == line
    assert line == 0 or f"line {line}: " in str(caught.value)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("text", [REGISTER, edn(A.replace('"x"', '"é–雪"')), OWN])
def test_history_file_is_read_with_crlf_and_a_byte_order_mark(tmp_path: Path, text: str, encoding: str) -> None:
    path = tmp_path / "history.txt"
    path.write_bytes(text.rstrip("\n").replace("\n", "\r\n").encode(encoding))
    assert read(path).history.operations == parse(text).history.operations


def test_parser_ignores_a_leading_byte_order_mark() -> None:
    assert parse("\ufeff" + REGISTER).history.operations == parse(REGISTER).history.operations


@pytest.mark.parametrize(
    "content", [REGISTER.encode("utf-16"), REGISTER.encode("utf-16-le"), edn(A.replace("x", "é")).encode("cp1252")]
)
def test_undecodable_file_is_rejected_with_an_encoding_hint(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "blob").write_bytes(content)
    with pytest.raises(BadHistory, match=r"blob is not UTF-8 text .* Save it as UTF-8"):
        read(tmp_path / "blob")


HEADER = '{"rayraft_history":1,"model":"register"}\n'


def test_nanosecond_timestamps_keep_their_order() -> None:
    t = 1_798_303_706_000_000_000
    model, history = parse(
        f'{HEADER}{{"client":1,"kind":"write","key":"x","input":1,"invoked":{t},"returned":{t + 10}}}\n'
        f'{{"client":2,"kind":"read","key":"x","invoked":{t + 20},"returned":{t + 30}}}'
    )
    report = check(history, model)
    assert report.verdict is Verdict.VIOLATED
    assert f"[{t + 20} .. {t + 30}]" in report.explain()


def test_misspelled_returned_field_is_rejected() -> None:
    with pytest.raises(BadHistory, match='unknown field "return", but no "returned"'):
        parse(HEADER + '{"client":2,"kind":"read","key":"x","output":9,"invoked":2,"return":3}')
