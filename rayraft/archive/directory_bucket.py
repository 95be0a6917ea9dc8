"""A `Bucket` in a local or shared directory. The file system must support hard links."""

import contextlib
import errno
import os
import re
import secrets
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO

from rayraft.archive.bucket import StoredObject, StoreFailure, unavailable_error
from rayraft.archive.mounts import MountGuard, VolumeMissing
from rayraft.storage.files import TEMPORARY_SUFFIX, make_directory, private_opener, sync_directory, sync_file

_TEMPORARY_NAME = re.compile(rf"\.[0-9a-f]{{32}}{re.escape(TEMPORARY_SUFFIX)}")
ABANDONED_AFTER_SECONDS = 24 * 3600  # the writer of a temporary file this old has crashed
OPEN_ATTEMPTS = 100
# How a network file system reports that its server is slow or restarting.
_TRANSIENT_ERRNOS = (errno.EAGAIN, errno.EBUSY, errno.ECONNRESET, errno.EHOSTDOWN, errno.ESTALE, errno.ETIMEDOUT)
_UNREACHABLE_ERRNOS = (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.EIO, errno.ENETUNREACH, errno.ENOTCONN)


class DirectoryBucket:
    """Stores each object as a file.

    1. A file gets its name only when it is complete and synced. `os.link` fails if the name exists, also on NFS.
    2. `delete` prunes only empty directories, and a write's temporary file keeps its directory from being empty.
    3. The root is never pruned.
    4. Every operation fails while the volume on which this bucket has seen its root is unmounted.
    """

    def __init__(self, url: str) -> None:
        self.url = url
        self._root = Path(url)
        self._mount = MountGuard(self._root)

    def create(self, name: str, data: bytes) -> bool:
        path = self._path(name)
        temporary = path.with_name(f".{secrets.token_hex(16)}{TEMPORARY_SUFFIX}")
        with self._operation("write", name):
            file = _open_with_parents(temporary)
            try:
                with file:
                    file.write(data)
                    sync_file(file)
                created = _link_exclusively(temporary, path)
                # A concurrent writer may have created the object or a parent without having synced it yet.
                for parent in Path(name).parents:
                    sync_directory(self._root / parent)
            finally:
                temporary.unlink(missing_ok=True)
        return created

    def read(self, name: str, length: int | None = None) -> bytes | None:
        with self._operation("read", name):
            try:
                with open(self._path(name), "rb") as file:
                    return file.read(length)
            except FileNotFoundError, IsADirectoryError:
                return None

    def list(self, directory: str) -> Iterator[StoredObject]:
        directory = directory.strip("/")
        if directory:
            self._path(directory)
        with self._operation("list", directory):
            yield from self._walk(f"{directory}/" if directory else "")

    def delete(self, names: Sequence[str]) -> None:
        paths = [self._path(name) for name in names]
        with self._operation("delete from", ""):
            for path in paths:
                path.unlink(missing_ok=True)
            for directory in {path.parent for path in paths}:
                with contextlib.suppress(FileNotFoundError):
                    sync_directory(directory)
                self._prune(directory)

    def _walk(self, prefix: str) -> Iterator[StoredObject]:
        try:
            with os.scandir(self._root / prefix) as entries:
                # The slash makes a directory sort like the full names below it: "a-b" precedes "a/b".
                names = sorted(entry.name + "/" * entry.is_dir() for entry in entries)
        except FileNotFoundError:
            return
        for name in names:
            if name.endswith("/"):
                yield from self._walk(prefix + name)
            elif not _TEMPORARY_NAME.fullmatch(name):
                try:
                    status = os.stat(self._root / prefix / name)
                except FileNotFoundError:
                    continue  # deleted since the scan
                yield StoredObject(prefix + name, status.st_size, status.st_mtime)

    def _prune(self, directory: Path) -> None:
        with contextlib.suppress(OSError):  # not empty, or already pruned
            for name in filter(_TEMPORARY_NAME.fullmatch, os.listdir(directory)):
                if (directory / name).stat().st_mtime < time.time() - ABANDONED_AFTER_SECONDS:
                    (directory / name).unlink()
            while directory != self._root:
                directory.rmdir()
                directory = directory.parent

    def _path(self, name: str) -> Path:
        if {"", ".", ".."} & set(name.split("/")):
            raise ValueError(f"{name!r} is not an object name: use a relative path without empty, '.' or '..' parts")
        return self._root / name

    @contextlib.contextmanager
    def _operation(self, action: str, name: str) -> Iterator[None]:
        try:
            self._mount.check()
            yield
            self._mount.check()  # a lazy unmount does not wait for the operation
        except OSError as error:
            message = f"cannot {action} {self._root / name}: {error.strerror or error}"
            raise unavailable_error(message, _classify(error)) from None


def _classify(error: OSError) -> StoreFailure:
    if isinstance(error, VolumeMissing) or error.errno in _UNREACHABLE_ERRNOS:
        return StoreFailure.UNREACHABLE
    return StoreFailure.TRANSIENT if error.errno in _TRANSIENT_ERRNOS else StoreFailure.PERMANENT


def _open_with_parents(path: Path) -> BinaryIO:
    attempts = OPEN_ATTEMPTS
    while True:
        try:
            make_directory(path.parent)
            return open(path, "xb", opener=private_opener)
        except FileNotFoundError, FileExistsError:  # a concurrent delete may have pruned a parent
            attempts -= 1
            if blocker := next((each for each in path.parents if each.is_file()), None):
                raise NotADirectoryError(f"{blocker} is not a directory") from None
            if not attempts:
                raise


def _link_exclusively(source: Path, path: Path) -> bool:
    try:
        os.link(source, path)
    except FileExistsError:
        if path.is_dir():
            raise IsADirectoryError("it is a directory") from None
        return False
    return True
