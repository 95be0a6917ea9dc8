"""Keep a process from importing modules of another version than the one that it started with."""

import os
from collections.abc import Sequence
from importlib.machinery import PathFinder

from rayraft.errors import ClassNotLoadable, WrongVersion

_VERSIONS_FILE = os.path.join(os.path.dirname(os.path.dirname(__file__)), "versions.py")


class OtherVersionInstalled(WrongVersion, ClassNotLoadable):
    """In a command, this stops the node instead of becoming the outcome, because other nodes may succeed."""


def _installed_version() -> str:
    try:
        with open(_VERSIONS_FILE, "rb") as file:
            return file.read().partition(b'\n__version__ = "')[2].partition(b'"')[0].decode()
    except FileNotFoundError, NotADirectoryError:  # rayraft is being replaced, or is not a folder of sources
        return "an unknown version"


class VersionGuard:
    """An entry for `sys.meta_path` that finds nothing. It lets stored names pass, which have no files."""

    def __init__(self) -> None:
        self._version = _installed_version()

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> None:
        if not name.startswith("rayraft."):
            return
        installed = _installed_version()
        if installed != self._version and PathFinder.find_spec(name, path) is not None:
            raise OtherVersionInstalled(
                f"this process runs rayraft {self._version}, and cannot import {name} because {installed} has been "
                "installed since it started. Restart the process, or if it is a node, run `rayraft restart NAME`"
            )
