"""The facts that `start` reads from real directories, and its retries."""

from pathlib import Path

import pytest

from rayraft.errors import DamagedLog, LostDisk
from rayraft.raft.types import Configuration
from rayraft.ray.machines.disk_survey import _set_aside, examine
from rayraft.ray.startup.attempt import MAX_LOST_CLAIMS, ArchiveClaimLost, StartAttempt, retry_start
from rayraft.storage.log.rocks_store import RocksLogStore
from tests.clusters.test_decisions import plan_on_new_machine, ran_on


def test_shards_resume_beside_a_root_group_but_never_without_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    ran_on(tmp_path / "shard-1/node-1", 1, "g#1")
    assert not examine(str(tmp_path)).has_first_shard_directory
    with pytest.raises(LostDisk, match="other shards have data"):
        plan_on_new_machine(monkeypatch, str(tmp_path))
    ran_on(tmp_path / "node-1", 1)
    assert plan_on_new_machine(monkeypatch, str(tmp_path)) == [f"{tmp_path}/node-1"]
    assert plan_on_new_machine(monkeypatch, f"{tmp_path}/shard-1", "g#1") == [f"{tmp_path}/shard-1/node-1"]


@pytest.mark.parametrize(("file", "is_damaged"), [("identity", True), ("log/notes.txt", False)])
def test_unidentified_directory_is_set_aside_only_if_it_is_a_damaged_disk(
    tmp_path: Path, file: str, is_damaged: bool
) -> None:
    (path := tmp_path / "node-1" / file).parent.mkdir(parents=True)
    path.write_text("content")
    assert bool(_set_aside(str(tmp_path / "node-1"), "")) is is_damaged
    assert (tmp_path / "stale-unknown/node-1" / file if is_damaged else path).read_text() == "content"


def test_log_without_an_identity_is_a_damaged_disk(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    RocksLogStore(tmp_path / "node-1/log", Configuration((1,))).close()
    with pytest.raises(DamagedLog, match=r"has a log but no identity file.*archive="):
        plan_on_new_machine(monkeypatch, str(tmp_path))


@pytest.mark.parametrize(("error", "expected"), [(DamagedLog, 11), (ArchiveClaimLost, MAX_LOST_CLAIMS + 1)])
def test_start_is_retried_while_it_learns_about_disks_but_not_forever(error: type[Exception], expected: int) -> None:
    attempts = []

    def start(attempt: StartAttempt) -> None:
        attempts.append(attempt)
        attempt.superseded.add(str(min(len(attempts), 10)))
        raise error("failed")

    with pytest.raises(error):
        retry_start(start)
    assert len(attempts) == expected
