"""Today's code finishes an upgrade of a sharded object that an earlier commit began."""

import lzma
import runpy
from pathlib import Path

import pytest

from rayraft.sharding.upgrading import finish_upgrade
from tests.machine.support import restored, run
from tests.releases.calls import HERE, PROGRAMS
from tests.releases.rollout import SAMPLE_NAME
from tests.sharding.test_upgrading import Banks


@pytest.mark.parametrize("path", sorted(HERE.glob(f"*/{SAMPLE_NAME}")), ids=lambda path: path.parent.name)
def test_older_pending_upgrade_is_finished(path: Path) -> None:
    banks = Banks(euros := runpy.run_path(str(PROGRAMS / "till" / "till.py"))["Euros"])
    banks.machines[0] = restored(euros, lzma.decompress(path.read_bytes()))
    banks.run(finish_upgrade())
    assert [(each.version, run(each, "add", 0)) for each in banks.machines] == [(1, 500)] * 3
