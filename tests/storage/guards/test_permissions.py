"""A node does not load a directory that another user could have changed."""

import os
import re
import stat
import subprocess
from pathlib import Path

import pytest

from rayraft.errors import WrongDirectory
from rayraft.storage.guards import permissions
from rayraft.storage.guards.permissions import check_private

STRANGER = 54_321


@pytest.fixture
def node(tmp_path: Path) -> Path:
    directory = tmp_path / "node 1"
    directory.mkdir(0o700)
    (directory / "class").touch(0o600)
    return directory


def pretend(monkeypatch: pytest.MonkeyPatch, *, mode: int, uid: int, gid: int) -> os.stat_result:
    """Changing a file's owner would need root."""
    info = os.stat_result((stat.S_IFDIR | mode, 0, 0, 0, uid, gid, 0, 0, 0, 0))
    monkeypatch.setattr(permissions, "_reachable_files", lambda directory: [(directory, info)])
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    return info


@pytest.mark.parametrize(("mode", "file_mode"), [(0o777, 0o600), (0o1777, 0o600), (0o755, 0o666)])
def test_open_directory_is_refused_until_the_printed_command_has_run(node: Path, mode: int, file_mode: int) -> None:
    node.chmod(mode)
    (node / "class").chmod(file_mode)
    with pytest.raises(WrongDirectory, match="other users can write") as refusal:
        check_private(node)
    (command,) = re.findall("`(.*)`", str(refusal.value))
    subprocess.run(command, shell=True, check=True)
    check_private(node)


def test_open_parent_unreachable_file_and_missing_directory_are_accepted(node: Path) -> None:
    node.parent.chmod(0o777)
    (node / "class").chmod(0o666)
    check_private(node)
    check_private(node.with_name("node-2"))
    assert os.listdir(node.parent) == [node.name]


def test_empty_directory_is_made_private(node: Path) -> None:
    (node / "class").unlink()
    node.chmod(0o777)
    check_private(node)
    assert stat.S_IMODE(node.stat().st_mode) == 0o755


def test_directory_of_another_user_is_refused(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend(monkeypatch, mode=0o755, uid=STRANGER, gid=STRANGER)
    with pytest.raises(WrongDirectory, match=r"belongs to another user.*chown -R"):
        check_private(node)


def test_group_may_write_only_if_it_is_private_or_the_pods(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend(monkeypatch, mode=0o775, uid=os.geteuid(), gid=os.geteuid())
    check_private(node)
    pretend(monkeypatch, mode=0o2770, uid=os.geteuid(), gid=STRANGER)
    monkeypatch.setattr(os, "getgroups", lambda: [STRANGER])
    with pytest.raises(WrongDirectory, match="other users can write"):
        check_private(node)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "set by Kubernetes")
    check_private(node)


def test_file_system_with_a_fixed_owner_and_mode_is_accepted(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fixed = pretend(monkeypatch, mode=0o777, uid=STRANGER, gid=STRANGER)
    with pytest.raises(WrongDirectory):
        check_private(node)
    monkeypatch.setattr(permissions, "_status_of_new_file", lambda _: fixed)
    check_private(node)
