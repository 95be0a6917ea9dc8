"""Keep a process that has loaded only the client from importing the rest of rayraft from another version."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

from rayraft import versions
from rayraft.errors import WrongVersion


class VersionGuard:
    """An entry for `sys.meta_path` that finds nothing. It raises WrongVersion if another version has been installed."""

    def __init__(self, is_fully_loaded: Callable[[], bool]) -> None:
        self._is_fully_loaded = is_fully_loaded

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if not name.startswith("rayraft.") or self._is_fully_loaded():
            return
        try:
            source = Path(versions.__file__).read_text(encoding="utf-8")
        except (OSError, UnicodeError):  # rayraft is not installed as source files
            return
        installed = re.search(r'^__version__ = "(.*)"', source, re.MULTILINE)
        if installed is not None and installed[1] != versions.__version__:
            raise WrongVersion(
                f"this process runs rayraft {versions.__version__}, and cannot import {name} because {installed[1]} "
                "has been installed since it started. Restart the process"
            )
