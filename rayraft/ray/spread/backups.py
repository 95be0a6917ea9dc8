"""The backup of a sharded object: a directory with one file per shard, which is only usable as a whole."""

from __future__ import annotations

import contextlib
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

from rayraft.errors import DamagedBackup
from rayraft.ray.names import SHARD_DIRECTORY, is_shard, number_of, shard_name, whole_of
from rayraft.storage.backup import BackupHeader, verify_backup
from rayraft.storage.files import TEMPORARY, sync_directory
from rayraft.storage.space import disk_errors

_BACKUP = re.compile(rf"{SHARD_DIRECTORY}\d+-of-(\d{{1,4}})\.backup")


def backup_files(directory: Path, groups: int = 0) -> list[Path]:
    """Return the backup of each group, of ``groups`` or of as many as ``directory`` has files for.

    Raises DamagedBackup if one of those is missing.
    """
    if groups:
        return [directory / f"{SHARD_DIRECTORY}{number}-of-{groups}.backup" for number in range(groups)]
    there = {match[1] for file in directory.iterdir() if (match := _BACKUP.fullmatch(file.name))}
    if len(there) != 1:
        found = f"those of {' and of '.join(sorted(there))} groups" if there else "no backup"
        raise DamagedBackup(f"{directory} has {found}, and not the files of one backup of a spread object")
    files = backup_files(directory, int(there.pop()))
    if missing := [file.name for file in files if not file.exists()]:
        raise DamagedBackup(f"{directory} is not a whole backup: {', '.join(missing)} is missing")
    return files


def verify_complete(path: Path) -> dict[Path, BackupHeader]:
    """Verify the file or directory ``path``, and return the header of each file, in the order of the shards.

    Raises DamagedBackup, also if the names and headers show that it is not all of one object.
    """
    if not path.is_dir():
        header, named = verify_backup(path), _BACKUP.fullmatch(path.name)
        if is_shard(header.group) and (number_of(header.group) or (named and int(named[1]) > 1)):
            raise only_one_shard(path, header)
        return {path: header}
    headers = {file: verify_backup(file) for file in backup_files(path)}
    whole = whole_of(next(iter(headers.values())).group)
    for number, (file, header) in enumerate(headers.items()):
        is_plain = len(headers) == 1 and header.group == whole
        if header.group != shard_name(whole, number) and not is_plain:
            raise DamagedBackup(
                f"{path} is not one backup: {file.name} holds {header.group!r}, not {shard_name(whole, number)!r}. "
                "Restore a directory with the files of one backup, under their original names"
            )
    return headers


def only_one_shard(path: Path, header: BackupHeader) -> DamagedBackup:
    directory = f"its directory, {path.parent}" if _BACKUP.fullmatch(path.name) else "the directory of a whole backup"
    return DamagedBackup(
        f"{path} holds only shard {number_of(header.group)} of {whole_of(header.group)!r}, so the keys of the other "
        f"shards would be missing. Restore {directory}"
    )


@contextlib.contextmanager
def replacing_backup(directory: Path, groups: int) -> Iterator[list[Path]]:
    """Yield a temporary path for each shard. They replace the backup in ``directory`` unless the block raises.

    The old files go first, so a crash in between leaves a set that is refused, never a mix. Raises DiskFailed.
    """
    with disk_errors(directory):
        directory.mkdir(parents=True, exist_ok=True)
        staging = tempfile.TemporaryDirectory(TEMPORARY, "backup.", directory)
    with staging:
        files = backup_files(Path(staging.name), groups)
        yield files
        with disk_errors(directory):
            for old in [file for file in directory.iterdir() if _BACKUP.fullmatch(file.name)]:
                old.unlink()
            sync_directory(directory)
            for file in files:
                file.rename(directory / file.name)
            sync_directory(directory)
