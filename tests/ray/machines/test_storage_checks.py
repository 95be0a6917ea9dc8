"""What a machine reports about the place of a data directory. Without Ray: a process of the test holds the log."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from rayraft.ray.machines import storage_checks
from rayraft.ray.machines.storage_checks import (
    DirectoryUser,
    check_storage,
    is_in_working_dir,
    non_durable_storage_reason,
    ray_cluster_using_directory,
)

SESSION = "tmp/ray/session_2026-01-02_03-04-05_678901_23"
JOB = f"{SESSION}/runtime_resources/working_dir_files/_ray_pkg_0123456789abcdef"


@pytest.mark.parametrize(
    ("place", "reason"),
    [
        (f"{JOB}/data/kv", "a new directory for every version of the code"),
        (f"{SESSION}/data", "directory of a Ray session"),
        ("var/lib/kv", ""),
        ("tmp/ray/kv", ""),
        ("home/session_notes/working_dir_files", ""),
    ],
)
def test_ray_session_and_working_dir_paths_are_reported_as_volatile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str, reason: str
) -> None:
    monkeypatch.setattr(storage_checks, "file_system", lambda path: ("ext4", "/"))
    found = non_durable_storage_reason(tmp_path / place)
    assert reason in found
    assert bool(reason) is bool(found)
    assert is_in_working_dir(tmp_path / place) is (place.startswith(JOB))


def test_symlink_into_a_ray_session_directory_is_reported_as_volatile(tmp_path: Path) -> None:
    (tmp_path / SESSION).mkdir(parents=True)
    (tmp_path / "data").symlink_to(tmp_path / SESSION)
    assert "directory of a Ray session" in non_durable_storage_reason(tmp_path / "data" / "kv")


MOUNTS = """\
/dev/vda / ext4 rw 0 0
tmpfs /tmp tmpfs rw 0 0
/dev/vdb /tmp/a\\040disk xfs rw 0 0
tmpfs /dev/shm tmpfs rw 0 0
overlay /layer overlay rw 0 0
"""


@pytest.mark.parametrize(
    ("path", "words"),
    [
        ("/tmp/kv", "/tmp is a tmpfs"),
        ("/dev/shm/kv", "/dev/shm is a tmpfs"),
        ("/tmp/a disk/kv", ""),
        ("/tmpfs", ""),
        ("/layer/kv", "it is in the container's own layer"),
    ],
)
def test_tmpfs_and_container_layers_are_reported_as_volatile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, words: str
) -> None:
    (tmp_path / "mounts").write_text(MOUNTS)
    monkeypatch.setattr(storage_checks, "MOUNTS", tmp_path / "mounts")
    assert non_durable_storage_reason(path).startswith(words)
    assert bool(words) is bool(non_durable_storage_reason(path))


def test_storage_checks_report_nothing_if_system_files_are_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(storage_checks, "MOUNTS", tmp_path / "nothing")
    assert non_durable_storage_reason(tmp_path) == ""
    assert ray_cluster_using_directory(tmp_path) is None


def test_storage_check_inspects_node_directories_instead_of_their_parent_if_they_exist(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each of them may be mounted separately."""
    monkeypatch.setattr(storage_checks, "non_durable_storage_reason", lambda path: f"{path} passes")
    disk = str(tmp_path / "node-1")
    assert check_storage(str(tmp_path), []).volatile == f"{tmp_path} passes"
    assert check_storage(str(tmp_path), [disk]).volatile == f"{disk} passes"


RAYLET = """
import subprocess, sys
worker = '''
import fcntl, sys
file = open(sys.argv[1], "w")
fcntl.lockf(file, fcntl.LOCK_EX)
print("held", flush=True)
input()
'''
subprocess.run([sys.executable, "-c", worker, sys.argv[1]])
"""


@pytest.fixture
def held(tmp_path: Path) -> Iterator[Path]:
    """Return a directory whose log is held by the child of a process that was started as a raylet is."""
    lock = tmp_path / "log" / "rocksdb" / "LOCK"
    lock.parent.mkdir(parents=True)
    command = [sys.executable, "-c", RAYLET, str(lock), "--gcs-address=10.0.0.1:6379", "--session-name=session_7"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as raylet:
        assert raylet.stdout is not None
        assert raylet.stdout.readline() == "held\n"
        yield tmp_path
        raylet.communicate("\n", timeout=60)


def test_locked_data_directory_reports_the_address_and_session_of_the_ray_cluster_using_it(held: Path) -> None:
    assert ray_cluster_using_directory(held) == DirectoryUser("10.0.0.1:6379", "session_7")


def test_unlocked_log_directory_is_not_reported_as_in_use(tmp_path: Path) -> None:
    lock = tmp_path / "log" / "rocksdb" / "LOCK"
    lock.parent.mkdir(parents=True)
    lock.touch()
    assert ray_cluster_using_directory(tmp_path) is None
