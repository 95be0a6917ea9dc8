"""Real event loops commit with their syncs on a thread."""

from __future__ import annotations

from pathlib import Path

import pytest

from rayraft.replica.log_sync import FORCE_BACKGROUND_ENV_VAR
from tests.ray.loops import Caller, Loops


@pytest.mark.long
@pytest.mark.parametrize("nodes", [1, 3])
def test_commands_commit_with_background_syncs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nodes: int) -> None:
    monkeypatch.setenv(FORCE_BACKGROUND_ENV_VAR, "1")
    loops = Loops(tmp_path, monkeypatch, nodes=nodes)
    try:
        leader = loops.put("key", "value")
        caller = Caller(leader)
        for number in range(100):
            caller.command("put", "key", number)
        assert leader.run(lambda node: node.raft.has_deferred_syncs and node.raft.log.applied > 100)
    finally:
        loops.close()
