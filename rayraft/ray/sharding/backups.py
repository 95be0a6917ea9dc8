"""Backups of a sharded object: a directory with one file per shard, usable only as a complete set."""

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

from rayraft.archive.urls import url_or_path
from rayraft.errors import BadConfiguration, DamagedBackup
from rayraft.ray.admin.backup_urls import SHARD_BACKUP_NAME, uploading_shards
from rayraft.sharding.layout import SHARD_DIRECTORY_PREFIX, is_shard, object_name_of, shard_name, shard_number_of
from rayraft.storage.backup import BackupHeader, verify_backup
from rayraft.storage.files import TEMPORARY_SUFFIX, sync_directory
from rayraft.storage.space import translate_disk_errors


def backup_files(directory: Path, groups: int = 0) -> list[Path]:
    """Return each shard's backup file. Without ``groups``, infer the shard count from ``directory``.

    Raises DamagedBackup if a file is missing.
    """
    if groups:
        return [directory / f"{SHARD_DIRECTORY_PREFIX}{number}-of-{groups}.backup" for number in range(groups)]
    counts = {match[1] for file in directory.iterdir() if (match := SHARD_BACKUP_NAME.fullmatch(file.name))}
    if len(counts) != 1:
        contents = f"backups of {' and '.join(sorted(counts))} shards" if counts else "no backup"
        raise DamagedBackup(
            f"{directory} contains {contents}, but it must contain exactly one backup of a sharded object"
        )
    files = backup_files(directory, int(counts.pop()))
    if missing := [file.name for file in files if not file.exists()]:
        raise DamagedBackup(f"{directory} is an incomplete backup: {', '.join(missing)} is missing")
    return files


def verify_complete(path: Path) -> dict[Path, BackupHeader]:
    """Verify the file or directory ``path``, and return each file's header in shard order.

    Raises DamagedBackup, including when the names and headers show that the set is incomplete or mixed.
    """
    if not path.is_dir():
        header, named = verify_backup(path), SHARD_BACKUP_NAME.fullmatch(path.name)
        if is_shard(header.group) and (shard_number_of(header.group) or (named and int(named[1]) > 1)):
            raise single_shard_error(path, header)
        return {path: header}
    headers = {file: verify_backup(file) for file in backup_files(path)}
    first_file, first = next(iter(headers.items()))
    whole = object_name_of(first.group)
    for number, (file, header) in enumerate(headers.items()):
        is_plain = len(headers) == 1 and header.group == whole
        if header.group != shard_name(whole, number) and not is_plain:
            raise DamagedBackup(
                f"{path} is not a single backup: {file.name} holds {header.group!r}, not "
                f"{shard_name(whole, number)!r}. Restore a directory that contains the files of one backup under "
                "their original names"
            )
        if header.backup_id != first.backup_id:
            raise DamagedBackup(
                f"{path} is not a single backup: {first_file.name} and {file.name} are from different backups of "
                f"{whole!r}. Copy all files of one backup into an empty directory, and restore that"
            )
    return headers


def single_shard_error(path: Path, header: BackupHeader) -> DamagedBackup:
    directory = (
        f"its directory, {path.parent}"
        if SHARD_BACKUP_NAME.fullmatch(path.name)
        else ("the directory of a complete backup")
    )
    return DamagedBackup(
        f"{path} holds only shard {shard_number_of(header.group)} of {object_name_of(header.group)!r}, so the keys of "
        f"the other shards would be missing. Restore {directory}"
    )


@contextlib.contextmanager
def replacing_backup(target: str | Path, groups: int) -> Iterator[list[Path]]:
    """Yield a temporary path for each shard. These replace the backup at ``target`` unless the block raises.

    The old files are deleted first, so a crash leaves an incomplete set, which is rejected, and never a mix. Raises
    DiskFailed, or ArchiveUnavailable for a URL.
    """
    location = url_or_path(target)
    if isinstance(location, str):
        with uploading_shards(location) as staged:
            yield backup_files(staged, groups)
        return
    directory = location.expanduser()
    if directory.is_file():
        raise BadConfiguration(
            f"{directory} is a file, but the backup of a sharded object is a directory. Choose another path"
        )
    with translate_disk_errors(directory):
        directory.mkdir(parents=True, exist_ok=True)
        staging = tempfile.TemporaryDirectory(TEMPORARY_SUFFIX, "backup.", directory)
    with staging:
        files = backup_files(Path(staging.name), groups)
        yield files
        with translate_disk_errors(directory):
            for old in [file for file in directory.iterdir() if SHARD_BACKUP_NAME.fullmatch(file.name)]:
                old.unlink()
            sync_directory(directory)
            for file in files:
                file.rename(directory / file.name)
            sync_directory(directory)
