"""Each node runs with its own hash seed, in every process."""

import os
import shutil
import signal
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.ray.process.hash_seed import hash_seed, restored_key, seed_key, seed_number
from rayraft.ray.process.node_disk import NodeDisk
from rayraft.ray.settings import Settings
from rayraft.ray.spec import NodeSpec
from rayraft.storage.guards.identity import read_identity

URLS = [f"https://example.org/{number}" for number in range(200)]
SPEC = NodeSpec("crawler", 1, "", b"", Settings().replica_config(1), cluster_id="first")


class Frontier:
    def __init__(self) -> None:
        self.todo = set(URLS)
        self.taken: list[str] = []

    @rayraft.command
    def take(self) -> str:
        self.taken.append(next(iter(self.todo)))
        self.todo.remove(self.taken[-1])
        return self.taken[-1]

    @rayraft.query
    def state(self) -> tuple[list[str], int]:
        return self.taken, hash("seed")


def test_nodes_and_groups_have_different_seeds() -> None:
    specs = [replace(SPEC, node_id=node, cluster_id=group) for node in range(1, 8) for group in ("first", "second")]
    assert len(set(map(hash_seed, specs))) == len(specs)


def test_directory_keeps_the_seed_for_a_group_with_another_id(tmp_path: Path) -> None:
    NodeDisk(replace(SPEC, directory=str(tmp_path))).format(SPEC.cluster_id, (1,), (), awaiting=False)
    identity = read_identity(tmp_path)
    assert identity is not None
    assert hash_seed(replace(SPEC, cluster_id="recovered", seed_key=identity.seed_key)) == hash_seed(SPEC)


@pytest.mark.parametrize(("group", "key"), [("crawler", "first"), ("crawler#1", "")], ids=["group", "shard"])
def test_first_node_of_each_restore_gets_the_seed_of_the_archives_writer(group: str, key: str) -> None:
    writer = replace(SPEC, group=group, object_id="object")
    for node_id in (1, 3, 2):
        writer = replace(writer, node_id=node_id)
        restored = replace(writer, node_id=1, cluster_id="next", seed_key=restored_key(key, seed_number(writer)))
        assert hash_seed(restored) == hash_seed(writer)
        assert hash_seed(replace(restored, seed_key=seed_key(restored))) == hash_seed(writer), "as after a restart"
        writer = restored


@pytest.mark.cluster
def test_lone_node_keeps_its_seed_through_a_crash_a_restore_and_a_new_start(start_group: Any, tmp_path: Path) -> None:
    archive = (tmp_path / "archive").as_uri()
    frontier = start_group(Frontier, "frontier", nodes=1, archive=archive)
    taken = [frontier.take() for _ in range(10)]
    before = frontier.state()
    assert before[0] == taken
    os.kill(frontier.cluster.status()[1].pid, signal.SIGKILL)
    assert frontier.state() == before

    frontier.cluster.shutdown()
    shutil.rmtree(tmp_path / "frontier")
    for _ in range(2):
        frontier = start_group(Frontier, "frontier", nodes=1, archive=archive)
        assert frontier.state() == before
        frontier.cluster.shutdown()
