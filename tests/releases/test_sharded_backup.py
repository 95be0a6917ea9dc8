"""The stored backups of a sharded object open as a set, and not as a mix."""

import shutil
from pathlib import Path

import pytest

from rayraft.errors import DamagedBackup
from rayraft.ray.sharding.backups import backup_files, verify_complete
from tests.releases.calls import HERE
from tests.releases.sharded_backup import KEYS, NIGHTS, SAMPLE_NAME
from tests.releases.support import StoredGroup, plant

pytestmark = pytest.mark.parametrize("sample", sorted(HERE.glob(f"*/{SAMPLE_NAME}")), ids=lambda path: path.parent.name)


@pytest.mark.parametrize("night", NIGHTS)
def test_the_files_of_a_backup_hold_all_keys(sample: Path, night: str, tmp_path: Path) -> None:
    found = {}
    for file in verify_complete(sample / night):
        group = StoredGroup(tmp_path / file.name, plant(file, tmp_path / file.name))
        found.update(group.catch_up().machine.machine.instance.obj.scan())
        group.close()
    assert found == dict.fromkeys(KEYS, night)


def test_a_mix_of_two_backups_is_rejected(sample: Path, tmp_path: Path) -> None:
    for number, night in enumerate(NIGHTS):
        shutil.copy(backup_files(sample / night)[number], tmp_path)
    with pytest.raises(DamagedBackup, match="are from different backups"):
        verify_complete(tmp_path)
