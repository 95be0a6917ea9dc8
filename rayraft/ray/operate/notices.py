"""One-line notices that `rayraft.start` shows to the person at a script or a notebook."""

from __future__ import annotations

import logging
import sys

log = logging.getLogger("rayraft")
_said: set[str] = set()


def announce(text: str) -> None:
    """Print good news if the program has configured no logging: Python's own default shows only warnings."""
    if not log.hasHandlers():
        print(f"rayraft: {text}", file=sys.stderr)


def warn_once(subject: str, text: str) -> None:
    """Log a warning once per process for each ``subject``, however many groups the process starts."""
    if subject not in _said:
        _said.add(subject)
        log.warning("%s", text)
