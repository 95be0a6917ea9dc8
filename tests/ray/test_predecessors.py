"""Fencing tokens grow across restores, although the clock of the process that starts each group is wrong."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import rayraft
from rayraft.ray import predecessors, restore
from rayraft.ray.predecessors import newest_predecessor_time
from rayraft.storage import identity
from rayraft.storage.identity import create_identity, new_cluster_id


@rayraft.by_key("last")
class Tokens:
    def __init__(self) -> None:
        self.last: dict[str, int] = {}

    @rayraft.command(key="key")
    def take(self, key: str) -> int:
        self.last[key] = rayraft.new_token()
        return self.last[key]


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


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.parametrize("source", ["backup", "archive"])
def test_fencing_tokens_increase_across_restores_despite_clock_skew(
    start_group: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    path, options = tmp_path / source, {"nodes": 1, "allow_colocated": True, "supervise": False}
    with monkeypatch.context() as patch:
        patch.setattr(identity, "time", SimpleNamespace(time=lambda: time.time() + 6 * 3600))
        group = start_group(Tokens, f"tokens-{source}", nodes=1, archive=path if source == "archive" else None)
    tokens = [group.take("a")]
    if source == "backup":
        group.cluster.backup(path)
    monkeypatch.setattr(restore, "time", SimpleNamespace(time=lambda: time.time() - 6 * 3600))
    for name in (f"first-{source}", f"second-{source}"):
        tokens.append(group.take("a"))
        group.cluster.shutdown()
        rayraft.forget(group.cluster.name)
        start_group.names.append(name)  # type: ignore[attr-defined]
        group = rayraft.restore(path, name=name, data_dir=tmp_path / name / "data", **options)
        tokens.append(group.take("a"))
    assert tokens == sorted(set(tokens))


@pytest.mark.long
@pytest.mark.cluster
def test_fencing_tokens_increase_on_every_shard_after_a_restore(
    start_group: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys, options = "abcdefghijkl", {"nodes": 1, "allow_colocated": True, "supervise": False}
    with monkeypatch.context() as patch:
        patch.setattr(identity, "time", SimpleNamespace(time=lambda: time.time() + 48 * 3600))
        old = start_group(Tokens, "sharded-tokens", nodes=1, shards=2)
    old.cluster.backup(tmp_path / "backup")
    before = max(map(old.take, keys))
    old.cluster.shutdown()
    start_group.names.append("more-shards")  # type: ignore[attr-defined]
    new = rayraft.restore(tmp_path / "backup", name="more-shards", shards=3, data_dir=tmp_path / "new", **options)
    assert min(map(new.take, keys)) > before
    assert len({group.reports()[1].identity.cluster_id for group in new.cluster.groups.values()}) == 3
