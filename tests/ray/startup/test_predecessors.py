"""Fencing tokens grow across restores, although the clock of the process that starts each group is wrong."""

import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import rayraft
from rayraft.ray.startup import predecessors, restore
from rayraft.ray.startup.predecessors import newest_predecessor_time
from rayraft.storage.guards import identity
from rayraft.storage.guards.identity import create_identity, new_cluster_id


class Tokens:
    @rayraft.command
    def take(self) -> int:
        return rayraft.new_token()


@pytest.mark.parametrize("data_dir", ["new", "new/shard-3"])
def test_bootstrap_time_of_an_earlier_group_of_that_name_is_read_from_sibling_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, data_dir: str
) -> None:
    monkeypatch.setattr(predecessors, "_restored_ids", tuple)
    monkeypatch.setattr(predecessors, "find_record", lambda _: None)
    for directory, group, seconds in [("a", "old", 10), ("b/shard-1", "sharded#1", 20), ("c", "unrelated", 30)]:
        create_identity(
            tmp_path / directory / "node-1", group=group, cluster_id=new_cluster_id(seconds), node_id=1, voters=(1,)
        )
    (tmp_path / "a/node-2").mkdir()
    (tmp_path / "a/node-2/identity").write_text("damaged")
    found = [newest_predecessor_time([name], str(tmp_path / data_dir)) for name in ("old", "sharded#0", "other")]
    assert found == [10, 20, 0]


def test_fencing_tokens_increase_across_restores_despite_clock_skew(
    start_group: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, options = tmp_path / "backup", {"nodes": 1, "allow_colocated": True, "supervise": False}
    with monkeypatch.context() as patch:
        patch.setattr(identity, "time", SimpleNamespace(time=lambda: time.time() + 6 * 3600))
        group = start_group(Tokens, "tokens", nodes=1)
    tokens = [group.take()]
    group.cluster.backup(path)
    monkeypatch.setattr(restore, "time", SimpleNamespace(time=lambda: time.time() - 6 * 3600))
    for name in ("first-copy", "second-copy"):
        tokens.append(group.take())
        group.cluster.shutdown()
        rayraft.forget(group.cluster.name)
        start_group.names.append(name)  # type: ignore[attr-defined]
        group = rayraft.restore(path, name=name, data_dir=tmp_path / name / "data", **options)
        tokens.append(group.take())
    assert tokens == sorted(set(tokens))
