"""A backup file is either whole or refused, whichever of its bytes is damaged or missing."""

import io
import os
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rayraft.errors import BadConfiguration, DamagedBackup, DiskFailed
from rayraft.storage import backup as backup_module
from rayraft.storage.backup import BackupHeader, BackupWriter, open_backup, verify_backup
from rayraft.storage.snapshot.file_format import HEADER_BYTES, write_snapshot

CONTENT = bytes(range(256)) * 20


def snapshot(header: BackupHeader, content: bytes = CONTENT) -> bytes:
    file = io.BytesIO()
    write_snapshot(file, header.meta, lambda stream: stream.write(content) and None)
    return file.getvalue()


def header(**changed: object) -> BackupHeader:
    values: dict[str, object] = {
        "group": "bank", "cluster_id": "c1", "index": 70, "term": 3, "taken_at": 1.5, "machine_name": "Ledger",
        "machine": b"pickled", "rayraft": "0.1.0", "snapshot_bytes": HEADER_BYTES + len(CONTENT),
    }  # fmt: skip
    return BackupHeader(**(values | changed))  # type: ignore[arg-type]


def write(path: Path, head: BackupHeader | None = None, parts: int = 3) -> bytes:
    head = head or header()
    data = snapshot(head)
    size = len(data) // parts + 1
    with BackupWriter(path) as writer:
        writer.write_header(head)
        for offset in range(0, len(data), size):
            writer.write(data[offset : offset + size])
        writer.commit()
    return path.read_bytes()


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    return write(tmp_path_factory.mktemp("backup") / "file")


def test_backup_header_and_snapshot_round_trip(tmp_path: Path) -> None:
    path = tmp_path / "file"
    write(path)
    assert verify_backup(path) == header()
    with open_backup(path) as (found, file):
        assert found == header()
        assert file.read() == snapshot(header())
    assert [entry.name for entry in tmp_path.iterdir()] == ["file"]


@settings(max_examples=300, deadline=None)
@given(data=st.data())
def test_backup_verification_detects_any_flipped_bit(
    whole: bytes, tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    place = data.draw(st.integers(0, len(whole) - 1))
    damaged = bytearray(whole)
    damaged[place] ^= 1 << data.draw(st.integers(0, 7))
    path = tmp_path_factory.getbasetemp() / "flipped"
    path.write_bytes(damaged)
    with pytest.raises(DamagedBackup):
        verify_backup(path)


@settings(max_examples=200, deadline=None)
@given(data=st.data())
def test_backup_verification_rejects_a_truncated_file_or_trailing_bytes(
    whole: bytes, tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    path = tmp_path_factory.getbasetemp() / "cut"
    kept = data.draw(st.integers(0, len(whole) - 1))
    path.write_bytes(whole[:kept] if data.draw(st.booleans()) else whole + whole[: kept + 1])
    with pytest.raises(DamagedBackup):
        verify_backup(path)


@pytest.mark.parametrize("content", [b"", b"a text\n", bytes(1000)])
def test_file_that_is_not_a_backup_is_rejected(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "file"
    path.write_bytes(content)
    with pytest.raises(DamagedBackup, match="not a rayraft backup"):
        verify_backup(path)


def test_missing_backup_file_error_names_the_path(tmp_path: Path) -> None:
    with pytest.raises(DamagedBackup, match="nowhere"):
        verify_backup(tmp_path / "nowhere")


def test_snapshot_whose_index_differs_from_the_header_is_rejected(tmp_path: Path) -> None:
    with BackupWriter(tmp_path / "file") as writer:
        writer.write_header(header(index=71))
        writer.write(snapshot(header()))
        with pytest.raises(DamagedBackup, match="71"):
            writer.commit()
    assert list(tmp_path.iterdir()) == []


def test_backup_replaces_only_a_backup_or_an_empty_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_text("notes")
    with pytest.raises(BadConfiguration, match="is not a rayraft backup"):
        write(path)
    assert [entry.read_text() for entry in tmp_path.iterdir()] == ["notes"]
    path.write_text("")
    write(path)
    write(path, header(index=71))
    assert verify_backup(path).index == 71


def test_failed_backup_leaves_the_existing_backup_file_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "file"
    old = write(path)

    def fail() -> None:
        with BackupWriter(path) as writer:
            writer.write_header(header())
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fail()
    assert path.read_bytes() == old
    assert [entry.name for entry in tmp_path.iterdir()] == ["file"]


def test_leftover_temp_file_from_a_killed_backup_does_not_block_a_new_backup(tmp_path: Path) -> None:
    """In a container, the next process may have the same id."""
    (tmp_path / f"file.{os.getpid()}.tmp").write_text("half of it")
    write(tmp_path / "file")
    assert verify_backup(tmp_path / "file") == header()


def test_missing_target_directory_error_names_the_path(tmp_path: Path) -> None:
    with pytest.raises(DiskFailed, match="nowhere"):
        BackupWriter(tmp_path / "nowhere" / "file")


def test_planted_bug_skipping_checksums_lets_a_corrupt_backup_verify(
    whole: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This planted bug proves that the tests above depend on the checksums."""
    path = tmp_path / "file"
    path.write_bytes(whole[:-5] + b"\xff" + whole[-4:])
    monkeypatch.setattr(backup_module, "verify_snapshot", lambda file, *_: file.read())
    assert verify_backup(path) == header()
