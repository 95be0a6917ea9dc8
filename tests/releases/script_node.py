"""Open a sample's snapshot on a node whose group has stored the script that wrote it."""

import lzma
from pathlib import Path

import pytest

from rayraft.machine.code.modules import MAIN_MODULE, Source
from rayraft.machine.pickling.bytecode import stored_programs
from tests.machine.code.support import Node, Shop


def node_with_script(path: Path, script: str, patch: pytest.MonkeyPatch) -> Node:
    source = Source(script.format(rate=10, version=1), "script.py", package=False)
    patch.setitem(stored_programs, Shop, {MAIN_MODULE: source})
    return Node(lzma.decompress(path.read_bytes()))
