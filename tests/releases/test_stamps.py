"""Today's clients give script classes the definitions that an earlier commit has stored."""

from pathlib import Path

import pytest

from tests.machine.code.support import Client, processes  # noqa: F401
from tests.releases.calls import HERE
from tests.releases.script_node import node_with_script
from tests.releases.stamps import KINDS, SAMPLE_NAME, VALUES


@pytest.mark.parametrize("path", sorted(HERE.glob(f"*/{SAMPLE_NAME}")), ids=lambda path: path.parent.name)
def test_instances_in_an_older_snapshot_equal_new_ones(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    client = Client(script=KINDS)
    node = node_with_script(path, KINDS, monkeypatch)
    assert {value: node.run(client.call("add", value)) for value in VALUES} == dict.fromkeys(VALUES, (1, 2))
