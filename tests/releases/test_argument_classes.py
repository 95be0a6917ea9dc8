"""Stored argument classes still match their unedited script, and still refuse an edited one."""

from pathlib import Path

import pytest

from rayraft.errors import BadCall
from tests.machine.code.support import Client, processes  # noqa: F401
from tests.releases.argument_classes import FILE, SCRIPT, VALUES
from tests.releases.script_node import node_with_script


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_stored_classes_keep_their_definitions(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    client = Client(script=SCRIPT)
    node = node_with_script(path, SCRIPT, monkeypatch)
    with pytest.raises(BadCall, match=r"\(in RATES\)"):
        node.run(Client(25, script=SCRIPT).call("add", "Ticket()"))
    assert node.run(client.call("add", "Ticket()")) == (10, 1)
    assert {value: node.run(client.call("add", value)) for value in VALUES} == dict.fromkeys(VALUES, (1, 2))
