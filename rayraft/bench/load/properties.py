"""Read Java properties files, keeping each property's line number for error messages."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from rayraft.errors import BadConfiguration
from rayraft.util.text import decode_text

MAX_FILE_BYTES: Final = 1 << 20
_BLANKS: Final = " \t\f"
_ENTRY: Final = re.compile(r"((?:\\.|[^\\=: \t\f])*)[ \t\f]*[=:]?[ \t\f]*(.*)", re.DOTALL)
_ESCAPE: Final = re.compile(r"\\(u.{0,4}|.)", re.DOTALL)
_CONTROL_CHARACTERS: Final = {"t": "\t", "n": "\n", "r": "\r", "f": "\f"}


class Property(NamedTuple):
    value: str
    origin: str  # where it was set, such as "workloada, line 25"


def read_properties(path: Path) -> dict[str, Property]:
    """Read a properties file. Raises BadConfiguration if it is unreadable or malformed."""
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise BadConfiguration(f"cannot read {path}: {error.strerror}") from error
    if len(data) > MAX_FILE_BYTES:
        raise BadConfiguration(f"{path} is not a properties file: expected at most 1 MiB of key=value lines")
    return parse_properties(decode_text(data, str(path)), str(path))


def parse_properties(text: str, source: str) -> dict[str, Property]:
    """Parse text as ``java.util.Properties.load`` does. If a key is repeated, its last value applies."""
    properties = {}
    for number, line in _logical_lines(text):
        origin, entry = f"{source}, line {number}", _ENTRY.match(line)
        assert entry is not None  # every part of the pattern is optional
        properties[_unescape(entry[1], origin)] = Property(_unescape(entry[2], origin), origin)
    return properties


def _logical_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield each entry with the number of its first line, joining continuation lines and skipping comments."""
    entry, first = "", 0
    # Not `splitlines`, which also splits at form feeds and at U+0085. The extra line ends a final continuation.
    for number, line in enumerate([*re.split(r"\r\n|\r|\n", text), ""], 1):
        line = line.lstrip(_BLANKS)
        if not entry:
            if line.startswith(("#", "!")):
                continue
            first = number
        entry += line
        if (len(line) - len(line.rstrip("\\"))) % 2:
            entry = entry[:-1]
        elif entry:
            yield first, entry
            entry = ""


def _unescape(text: str, origin: str) -> str:
    def character(match: re.Match[str]) -> str:
        escape = match[1]
        if not escape.startswith("u"):
            return _CONTROL_CHARACTERS.get(escape, escape)
        if not re.fullmatch("u[0-9a-fA-F]{4}", escape):
            raise BadConfiguration(
                f"{origin}: \\{escape} is not a valid escape: \\u needs four hex digits. Write a backslash as \\\\"
            )
        return chr(int(escape[1:], 16))

    # The round trip through UTF-16 joins surrogate pairs.
    return _ESCAPE.sub(character, text).encode("utf-16", "surrogatepass").decode("utf-16", "replace")
