"""Recognize files that a data directory may contain and still count as empty.

A node whose directory is emptied keeps writing until it notices. None of these files holds votes, entries or state.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from rayraft.storage.event_log import EVENTS_FILE, read_events

_IGNORABLE_FILE_NAMES = "applying|class|events|founding-class|last-process|lineage|lineage-recent|places|provenance"
_IGNORABLE_FILE_PATTERN = re.compile(rf"{_IGNORABLE_FILE_NAMES}|lease-\d+|(identity|{_IGNORABLE_FILE_NAMES})\..*tmp")
_IGNORABLE_DIRECTORIES = ("backup", "snapshots", "state")


def is_leftover(path: Path) -> bool:
    """Return whether ``path`` is left by a new file system, an interrupted bootstrap or a node that lost its data."""
    if path.name == "lost+found":
        return True
    try:
        if path.is_dir():
            return path.name in _IGNORABLE_DIRECTORIES and not os.listdir(path)
        if path.name == EVENTS_FILE:  # a common name, and a node would append to a user's file
            return not path.stat().st_size or bool(read_events(path.parent))
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return _IGNORABLE_FILE_PATTERN.fullmatch(path.name) is not None
