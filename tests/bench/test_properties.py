"""Properties files are read as Java reads them."""

from pathlib import Path

import pytest

from rayraft.bench.load.properties import parse_properties, read_properties
from rayraft.errors import BadConfiguration


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a=1\r\nb : 2\rc\t3\n \fd = = 4 \ne", {"a": "1", "b": "2", "c": "3", "d": "= 4 ", "e": ""}),
        ("# a=1\n  ! b=2\n\nc=3 # kept", {"c": "3 # kept"}),
        ("a=1\\\r\n   2\\\n#3\nb=4\\", {"a": "12#3", "b": "4"}),
        ("# a comment does not continue \\\na=1", {"a": "1"}),
        ("a=1\\\\\nb=2\\\n\nc=3", {"a": "1\\", "b": "2", "c": "3"}),
        (r"a\ b\=\:=\t\q\u00e9\ud83d\ude00", {"a b=:": "\tqé😀"}),
        ("a=1\na=2\x853", {"a": "2\x853"}),
    ],
)
def test_parser_follows_java_properties_syntax(text: str, expected: dict[str, str]) -> None:
    assert {key: one.value for key, one in parse_properties(text, "f").items()} == expected


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_properties_file_is_read_with_a_byte_order_mark_and_crlf(tmp_path: Path, encoding: str) -> None:
    (path := tmp_path / "f").write_bytes("a=é\\\r\n!\r\nb=2".encode(encoding))
    assert read_properties(path) == {"a": ("é!", f"{path}, line 1"), "b": ("2", f"{path}, line 3")}


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"\na=C:\\users", r"line 2: \\users is not a valid escape"),
        (b"PK\0\3", "not UTF-8 text"),
        ("a=1\nb=é".encode("iso-8859-1"), r"not UTF-8 text \(line 2\)"),
        (None, "cannot read"),
    ],
)
def test_malformed_or_missing_properties_file_is_rejected(tmp_path: Path, data: bytes | None, message: str) -> None:
    if data is not None:
        (tmp_path / "f").write_bytes(data)
    with pytest.raises(BadConfiguration, match=message):
        read_properties(tmp_path / "f")
