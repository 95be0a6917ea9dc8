"""One-line notices that `rayraft.start` prints for users of scripts and notebooks."""

import logging
import sys

log = logging.getLogger("rayraft")
_warned_subjects: set[str] = set()


def announce(text: str) -> None:
    """Print an informational message if logging is not configured, because Python's default shows only warnings."""
    if not log.hasHandlers():
        print(f"rayraft: {text}", file=sys.stderr)


def warn_once(subject: str, text: str) -> None:
    """Log a warning once per process and ``subject``, no matter how many groups the process starts."""
    if subject not in _warned_subjects:
        _warned_subjects.add(subject)
        log.warning("%s", text)
