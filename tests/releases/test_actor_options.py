"""The actor options in a node's directory and in a backup can still be read."""

from pathlib import Path

import pytest

from rayraft.ray.machines.disk_survey import read_actor_options
from rayraft.storage.backup import verify_backup
from tests.releases.actor_options import BACKUP_FILE, DIRECTORY, OPTIONS, VERSION


@pytest.mark.parametrize(
    "path", sorted(Path(__file__).parent.glob(f"*/{DIRECTORY}")), ids=lambda path: path.parent.name
)
def test_a_directory_and_a_backup_keep_their_actor_options(path: Path) -> None:
    stored = read_actor_options(path)
    assert (stored.version, stored.options) == (VERSION, OPTIONS)
    assert verify_backup(path / BACKUP_FILE).actor_options == OPTIONS
