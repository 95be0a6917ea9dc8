"""Small files are replaced as a whole, also when several processes write them at once."""

import errno
import os
import stat
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from rayraft.raft.types import SnapshotMeta
from rayraft.storage import files
from rayraft.storage.backup import BackupHeader, BackupWriter
from rayraft.storage.files import remove_temporary_files, write_file
from rayraft.storage.guards.identity import create_identity
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from tests.storage.support import join_threads
from tests.support import until


def test_concurrent_writes_to_one_file_use_separate_temp_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each must write to a temporary file of its own. Two upgrades may run at once."""
    path, sync = tmp_path / "file", os.fsync

    def fsync(fd: int) -> None:
        monkeypatch.setattr(files.os, "fsync", sync)
        write_file(path, b"of the second")
        sync(fd)

    monkeypatch.setattr(files.os, "fsync", fsync)
    write_file(path, b"of the first")
    assert path.read_bytes() == b"of the first"
    assert list(tmp_path.iterdir()) == [path]


def test_failed_write_keeps_the_old_content_and_leaves_no_temp_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(fd: int) -> None:
        raise OSError(errno.ENOSPC, "no space")

    path = tmp_path / "file"
    write_file(path, b"old")
    monkeypatch.setattr(files.os, "fsync", full)
    with pytest.raises(OSError, match="no space"):
        write_file(path, b"new")
    assert path.read_bytes() == b"old"
    assert list(tmp_path.iterdir()) == [path]


def test_leftover_temp_files_are_removed(tmp_path: Path) -> None:
    write_file(tmp_path / "file", b"old")
    (tmp_path / "file.0123abcd.tmp").write_bytes(b"ne")
    remove_temporary_files(tmp_path)
    assert list(tmp_path.iterdir()) == [tmp_path / "file"]


def test_node_files_and_directories_have_owner_only_permissions(tmp_path: Path) -> None:
    """The files hold users' data, and pickles that the nodes run."""
    old = os.umask(0o022)
    try:
        directory = tmp_path / "data" / "node-1"
        create_identity(directory, group="g", cluster_id="c", node_id=1, voters=(1,))
        meta = SnapshotMeta(1, 1)
        snapshots = FileSnapshotStore(directory / "snapshots")
        snapshots.save(meta, lambda stream: stream.write(b"state") and None)
        snapshots.receive(SnapshotMeta(2, 1), 0, b"part")
        header = BackupHeader(
            group="g", cluster_id="c", index=1, term=1, taken_at=0.0, machine_name="", machine=b"", rayraft="",
            snapshot_bytes=snapshots.size(meta),
        )  # fmt: skip
        with BackupWriter(tmp_path / "backup") as writer:
            writer.write_header(header)
            writer.write(snapshots.read(meta, 0, header.snapshot_bytes))
            writer.commit()
    finally:
        os.umask(old)
    modes = {path.relative_to(tmp_path): stat.S_IMODE(path.stat().st_mode) for path in tmp_path.rglob("*")}
    assert len(modes) == 7
    assert modes == {path: 0o700 if (tmp_path / path).is_dir() else 0o600 for path in modes}


@pytest.mark.parametrize("has_backlog", [False, True])
def test_removal_pauses_only_without_a_backlog(
    has_backlog: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    join_threads("rayraft-discard")
    pauses: list[float] = []
    monkeypatch.setattr(files, "time", SimpleNamespace(sleep=pauses.append))
    is_done = threading.Event()
    if has_backlog:
        threading.Thread(target=is_done.wait, name="rayraft-discard").start()
    (path := tmp_path / "large").write_bytes(bytes(5 << 20))
    files.remove_in_background([path])
    until(lambda: not path.exists())
    is_done.set()
    assert len(pauses) == (0 if has_backlog else 2)
