"""A data directory names its node, and every other node refuses it."""

import zlib
from pathlib import Path

import msgspec
import pytest

from rayraft.errors import DiskFailed, StorageError, WrongDirectory
from rayraft.raft.types import Configuration
from rayraft.ray.machines.disk_survey import LOCATIONS_FILE
from rayraft.ray.process.oom import LAST_PROCESS_FILE
from rayraft.ray.startup.initial_class import CLASS_FILE, INITIAL_CLASS_FILE
from rayraft.storage.event_log import EventLog
from rayraft.storage.guards.identity import (
    FoundingClass,
    Identity,
    check_identity,
    create_identity,
    read_identity,
    seal,
)


def found(directory: Path, node_id: int = 2) -> Identity:
    return create_identity(directory, group="bank", cluster_id="c0ffee", node_id=node_id, voters=(1, 2, 3))


def test_missing_or_empty_directory_has_no_identity(tmp_path: Path) -> None:
    assert read_identity(tmp_path / "missing") is None
    assert read_identity(tmp_path) is None
    (tmp_path / "lost+found").mkdir()
    (tmp_path / "identity.tmp").write_bytes(b"half")  # of an older version
    (tmp_path / "identity.0123abcd.tmp").write_bytes(b"half")
    assert read_identity(tmp_path) is None


def test_node_identity_round_trips_through_its_file_and_sealing_twice_changes_nothing(tmp_path: Path) -> None:
    directory = tmp_path / "group" / "node"
    identity = found(directory)
    assert read_identity(directory) == identity
    assert not identity.sealed
    assert identity.configuration == Configuration(voters=(1, 2, 3))
    sealed = seal(directory)
    assert sealed.sealed
    assert sealed.disk_id == identity.disk_id
    assert read_identity(directory) == sealed == seal(directory)


def test_sealing_records_the_initial_state_machine_class(tmp_path: Path) -> None:
    """A new group that was interrupted may be completed with another class, because nothing was logged before."""
    assert found(tmp_path).founding is None
    founding = FoundingClass("Purse", ("put",), ("total",), "ab12", (3, 11))
    assert seal(tmp_path, founding).founding == founding
    assert seal(tmp_path).founding == founding
    assert read_identity(tmp_path) == seal(tmp_path)


def test_identity_file_from_an_older_version_loads_without_an_initial_class(tmp_path: Path) -> None:
    found(tmp_path)
    content = msgspec.json.decode((tmp_path / "identity").read_bytes().splitlines()[0])
    del content["founding"]
    line = msgspec.json.encode(content)
    (tmp_path / "identity").write_bytes(b"%s\n%08x\n" % (line, zlib.crc32(line)))
    identity = read_identity(tmp_path)
    assert identity is not None
    assert identity.founding is None


def test_each_new_data_directory_gets_a_unique_disk_id(tmp_path: Path) -> None:
    assert found(tmp_path / "a").disk_id != found(tmp_path / "b").disk_id


def test_creating_a_node_identity_in_a_non_empty_directory_is_rejected(tmp_path: Path) -> None:
    found(tmp_path / "a")
    with pytest.raises(WrongDirectory, match="node 2 of group 'bank'"):
        found(tmp_path / "a", node_id=3)
    (tmp_path / "b").mkdir()
    (tmp_path / "b" / "photo.jpg").touch()
    with pytest.raises(WrongDirectory, match=r"photo\.jpg"):
        found(tmp_path / "b")
    with pytest.raises(WrongDirectory, match=r"photo\.jpg"):
        read_identity(tmp_path / "b")


def test_directory_with_a_log_but_no_identity_is_rejected(tmp_path: Path) -> None:
    found(tmp_path)
    (tmp_path / "log").mkdir()
    (tmp_path / "identity").unlink()
    with pytest.raises(WrongDirectory, match="no identity"):
        read_identity(tmp_path)


def test_directory_with_only_auxiliary_node_files_counts_as_empty(tmp_path: Path) -> None:
    EventLog(tmp_path).record("has lost its connection to node 1")
    for name in (
        LAST_PROCESS_FILE,
        LOCATIONS_FILE,
        f"{LOCATIONS_FILE}.0a1b2c3d.tmp",
        CLASS_FILE,
        INITIAL_CLASS_FILE,
        "lease-3",
    ):
        (tmp_path / name).write_text("left")
    (tmp_path / "snapshots").mkdir()
    assert read_identity(tmp_path) is None
    assert found(tmp_path, node_id=4) == read_identity(tmp_path)


@pytest.mark.parametrize("name", ["events", "backup/monday", "snapshots/1.snapshot", "places/home"])
def test_foreign_data_named_like_node_files_is_rejected(tmp_path: Path, name: str) -> None:
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_text("valuable")
    with pytest.raises(WrongDirectory, match="holds other data"):
        read_identity(tmp_path)


def test_sealing_a_directory_without_an_identity_raises(tmp_path: Path) -> None:
    with pytest.raises(WrongDirectory, match="no identity"):
        seal(tmp_path)


@pytest.mark.parametrize("keep", [0, 10, -1])
def test_truncated_identity_file_is_reported_as_damaged(tmp_path: Path, keep: int) -> None:
    found(tmp_path)
    path = tmp_path / "identity"
    path.write_bytes(path.read_bytes()[:keep])
    with pytest.raises(StorageError, match="damaged"):
        read_identity(tmp_path)


def test_bit_flip_in_any_byte_of_the_identity_file_raises_storage_error(tmp_path: Path) -> None:
    found(tmp_path)
    path = tmp_path / "identity"
    good = path.read_bytes()
    for position in range(len(good)):
        path.write_bytes(good[:position] + bytes([good[position] ^ 4]) + good[position + 1 :])
        with pytest.raises(StorageError):
            read_identity(tmp_path)


def test_unusable_path_raises_disk_failed(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(DiskFailed, match="reading it failed"):  # which a node tries again
        read_identity(tmp_path / "file")
    with pytest.raises(DiskFailed):
        found(Path("/proc/no/such/place"))


def test_check_identity_rejects_a_wrong_group_node_id_or_cluster_id(tmp_path: Path) -> None:
    identity = found(tmp_path)
    check_identity(identity, directory="disk", group="bank", cluster_id="c0ffee", node_id=2)
    check_identity(identity, directory="disk", group="bank", cluster_id=None, node_id=2)
    with pytest.raises(WrongDirectory, match="group is 'bank', expected 'shop'"):
        check_identity(identity, directory="disk", group="shop", cluster_id=None, node_id=2)
    with pytest.raises(WrongDirectory, match="node_id is 2, expected 1"):
        check_identity(identity, directory="disk", group="bank", cluster_id="c0ffee", node_id=1)
    with pytest.raises(WrongDirectory, match="cluster_id is 'c0ffee', expected 'decaf'"):
        check_identity(identity, directory="disk", group="bank", cluster_id="decaf", node_id=2)
