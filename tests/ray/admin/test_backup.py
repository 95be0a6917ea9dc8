"""A backup of a live group, and a new group from it.

The state is that of a stated index, and it has everything that was acknowledged before the backup began.
"""

import json
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from rayraft.lab.history import Kind, Recording
from rayraft.storage.backup import BackupWriter, verify_backup
from tests.ray.support import Ledger, Marker, assert_equal_states, report, signal_node
from tests.storage.support import cut, flip
from tests.support import until

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]


def restored(start_group: Start, path: Path, name: str, tmp_path: Path, **options: object) -> rayraft.Handle:
    """Call `rayraft.restore`. The fixture ends the group after the test."""
    start_group.names.append(name)  # type: ignore[attr-defined]
    options.setdefault("data_dir", tmp_path / name)
    options.setdefault("allow_colocated", True)
    options.setdefault("supervise", False)
    return rayraft.restore(path, name=name, **options)  # type: ignore[arg-type]


def test_backup_restores_into_a_new_group_with_its_own_cluster_id(start_group: Start, tmp_path: Path) -> None:
    old = start_group(Ledger, "old", nodes=1)
    for amount in range(20):
        old.deposit("ann", amount)
    path = tmp_path / "ledger.backup"
    header = old.cluster.backup(path)
    old.deposit("ann", 1_000)  # after the backup
    assert verify_backup(path) == header
    assert (header.group, header.machine_name) == ("old", "tests.ray.support.Ledger")
    assert header.index >= 20
    new = restored(start_group, path, "new", tmp_path, nodes=1)
    assert new.balance_of("ann") == sum(range(20))
    assert new.deposit("ann", 5) == sum(range(20)) + 5
    reports = [handle.cluster.status()[1] for handle in (old, new)]
    clusters = {report.identity.cluster_id for report in reports if isinstance(report, rayraft.ray.spec.NodeReport)}
    assert len(clusters) == 2, "the new group has an id of its own"
    with pytest.raises(rayraft.GroupExists):
        rayraft.restore(path, name="new", data_dir=tmp_path / "other")
    with pytest.raises(rayraft.WrongDirectory, match="belongs to node 1 of the group 'old', not to 'again'"):
        restored(start_group, path, "again", tmp_path, nodes=1, data_dir=tmp_path / "old")
    flip(path, path.stat().st_size - 10)
    with pytest.raises(rayraft.DamagedBackup, match="checksum"):
        restored(start_group, path, "never", tmp_path)
    assert not (tmp_path / "never").exists()


def test_backup_under_load_contains_all_previously_acknowledged_writes(start_group: Start, tmp_path: Path) -> None:
    old = start_group(Ledger, "busy", timeout=60)
    path = tmp_path / "ledger.backup"
    with Marker(old, "m") as marker:
        marker.wait_for_more(100)
        before = list(marker.acknowledged)
        header = old.cluster.backup(path)
        after = len(marker.acknowledged)
        marker.wait_for_more(50)
    marker.assert_exactly_once()
    new = restored(start_group, path, "copy", tmp_path, timeout=60)
    seen = new.seen()
    assert set(before) <= set(seen), "acknowledged before the backup began"
    # One client marks one token after the other: the state is a prefix of them, as at one moment.
    tokens = [f"m-{number}" for number in range(1, len(seen) + 1)]
    assert seen == dict.fromkeys(tokens, 1)
    assert len(seen) <= after + 1
    assert_equal_states(new)
    recording = Recording(time.perf_counter)  # its history begins with what was restored
    recording.end(recording.begin("backup", Kind.INCREMENT, "tokens", len(seen)), len(seen))
    with Marker(new, "n", recording) as more:
        more.wait_for_more(30)
        signal_node(new, new.cluster.leader())
        more.wait_for_more(30)
    more.assert_exactly_once()
    found = until(lambda: report(new, 1), what="a report of node 1")
    assert found.replica.first_index == header.index + 1
    # It can grow as any group: a node that joins gets the state by a snapshot.
    added = new.cluster.add_node()
    assert added == 4
    assert_equal_states(new)
    again = new.cluster.backup(tmp_path / "second.backup")
    assert again.index > header.index


def test_large_backup_is_taken_and_restored_from_the_cli_and_with_a_witness(start_group: Start, tmp_path: Path) -> None:
    old = start_group(rayraft.KeyValue, "large", nodes=1, timeout=60)
    reference = {f"key-{number}": bytes([number]) * 1_000_000 for number in range(8)}
    for key, value in reference.items():
        old.put(key, value)
    file = tmp_path / "large.backup"
    cli_streams_the_backup_in_chunks(file)

    start_group.names.append("twin")  # type: ignore[attr-defined]
    code, output = invoke("restore", file, "--name", "twin", "--data-dir", tmp_path / "twin", "--nodes", 1)
    assert code == 0, output
    twin = rayraft.connect("twin")
    assert twin.cluster.digests()[1][1] == old.cluster.digests()[1][1], "a digest leaves the sessions out"
    assert {key: twin.get(key) for key in reference} == reference

    witnessed = restored(start_group, file, "witnessed", tmp_path, witnesses=1, timeout=60)
    assert witnessed.cluster.configuration().witnesses == (3,)
    signal_node(witnessed, 1)
    witnessed.put("after", 1)
    assert witnessed.count() == len(reference) + 1

    start_rejects_the_directory_of_an_interrupted_restore(start_group, file, tmp_path)
    cli_rejects_a_truncated_backup(file, tmp_path)


def invoke(*arguments: object) -> tuple[int, str]:
    result = CliRunner().invoke(app, list(map(str, arguments)), env={"COLUMNS": "200", "NO_COLOR": "1"})
    return result.exit_code, result.output


def cli_streams_the_backup_in_chunks(file: Path) -> None:
    chunks, write = list[int](), BackupWriter.write
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackupWriter, "write", lambda writer, data: chunks.append(len(data)) or write(writer, data))
        code, output = invoke("backup", "large", file, "--json")
    assert code == 0, output
    _, *state = chunks  # after the header
    assert len(state) >= 8
    assert sum(state) == verify_backup(file).snapshot_bytes
    facts = json.loads(output)
    assert (facts["group"], facts["class"].rpartition(".")[2]) == ("large", "KeyValue")
    code, output = invoke("backup-info", file)
    assert code == 0
    assert "is intact" in output
    assert str(facts["index"]) in output


def start_rejects_the_directory_of_an_interrupted_restore(start_group: Start, file: Path, tmp_path: Path) -> None:
    def die(*_: object) -> None:
        raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rayraft.ray.startup.restore, "_seed_nodes", die)
        with pytest.raises(KeyboardInterrupt):
            restored(start_group, file, "half", tmp_path, nodes=1)
    with pytest.raises(rayraft.WrongDirectory, match="interrupted"):
        start_group(rayraft.KeyValue, "half", nodes=1)


def cli_rejects_a_truncated_backup(file: Path, tmp_path: Path) -> None:
    cut(file, 3)
    code, output = invoke("backup-info", file)
    assert code == 1
    assert "error:" in output
    code, output = invoke("restore", file, "--name", "third", "--data-dir", tmp_path / "third")
    assert code == 1
    assert "third" not in rayraft.ray.discovery.names.list_groups()
