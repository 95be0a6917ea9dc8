"""One-line notices for users of scripts and notebooks, from `rayraft.start` and from long operations."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from typing import TypeAlias

log = logging.getLogger("rayraft")
_warned_subjects: set[str] = set()
Progress: TypeAlias = Callable[[str], None]


def ignore_progress(_: str) -> None:
    """Discard a progress message."""


def announce(text: str) -> None:
    """Print an informational message if logging is not configured, because Python's default shows only warnings."""
    if not log.hasHandlers():
        print(f"rayraft: {text}", file=sys.stderr)


def warn_once(subject: str, text: str) -> None:
    """Log a warning once per process and ``subject``, no matter how many groups the process starts."""
    if subject not in _warned_subjects:
        _warned_subjects.add(subject)
        log.warning("%s", text)
