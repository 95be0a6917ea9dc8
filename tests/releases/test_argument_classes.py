"""Stored argument classes still match their unedited script, and still refuse an edited one."""

import lzma
from pathlib import Path

import pytest

from rayraft.errors import BadCall
from tests.machine.code.support import Client, Node, processes  # noqa: F401
from tests.releases.argument_classes import FILE, SCRIPT, VALUES
from tests.releases.bytecode import needs_python


@needs_python((3, 11))
@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_stored_classes_keep_their_definitions(path: Path) -> None:
    client, node = Client(script=SCRIPT), Node(lzma.decompress(path.read_bytes()))
    with pytest.raises(BadCall, match=r"\(in RATES\)"):
        node.run(Client(25, script=SCRIPT).call("add", "Ticket()"))
    assert node.run(client.call("add", "Ticket()")) == (10, 1)
    assert {value: node.run(client.call("add", value)) for value in VALUES} == dict.fromkeys(VALUES, (1, 2))
