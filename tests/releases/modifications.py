"""Store a log with calls of `rayraft.modify`: ``python -m tests.releases.modifications COMMIT``."""

import lzma
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from rayraft.machine.calls import encode_call, encode_fenced
from rayraft.machine.sharding.routes import MODIFY_COMMAND
from rayraft.machine.wire.requests import LATEST_RULES

FILE = "modifications.msgpack.xz"


class Sample(msgspec.Struct):
    rules: int
    calls: list[bytes]  # for a `Journal`, one for each entry


@dataclass
class Note:
    text: str


def add(journal: Any, text: str) -> int:
    journal.notes.append(Note(text))
    return text.index("kept")


def make() -> Sample:
    calls = [encode_call(MODIFY_COMMAND, ("add", None, add, text), {}) for text in ("kept", "undone", "also kept")]
    calls[-1] = encode_fenced("lock", 1, calls[-1])
    return Sample(LATEST_RULES, calls)


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(make())))
