"""Today's clients give script classes the definitions that an earlier commit has stored."""

import lzma
from pathlib import Path

import pytest

from tests.machine.code.support import Client, Node, processes  # noqa: F401
from tests.releases.bytecode import needs_python
from tests.releases.calls import HERE
from tests.releases.stamps import KINDS, SAMPLE_NAME, VALUES


@needs_python((3, 11))
@pytest.mark.parametrize("path", sorted(HERE.glob(f"*/{SAMPLE_NAME}")), ids=lambda path: path.parent.name)
def test_instances_in_an_older_snapshot_equal_new_ones(path: Path) -> None:
    client, node = Client(script=KINDS), Node(lzma.decompress(path.read_bytes()))
    assert {value: node.run(client.call("add", value)) for value in VALUES} == dict.fromkeys(VALUES, (1, 2))
