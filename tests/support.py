"""Helpers for any test: waiting for a condition, and running a program in a fresh interpreter."""

from __future__ import annotations

import subprocess
import sys
import textwrap
import time
from collections.abc import Callable

ASSERT_NO_RAY = "assert not {'ray', 'rocksdict'} & sys.modules.keys()"


def run(*parts: str, stdin: bytes = b"") -> None:
    """Run a program in a fresh interpreter, and fail with its output unless it succeeds."""
    program = "\n".join(["import sys", *map(textwrap.dedent, parts)])
    result = subprocess.run([sys.executable, "-c", program], input=stdin, capture_output=True, check=False)
    assert result.returncode == 0, f"{program}\n{result.stderr.decode()}"


def until(condition: Callable[[], object], what: str = "the condition", timeout_s: float = 60.0) -> None:
    """Poll until ``condition()`` is true. The timeout only detects a hang."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.001)
