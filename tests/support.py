"""Helpers for any test: waiting for a condition, and running a program in a fresh interpreter."""

import subprocess
import sys
import textwrap
import time
from collections.abc import Callable

HANG_TIMEOUT = 180.0  # seconds; it only detects a hang, so a passing test never waits this long
ASSERT_NO_RAY = "assert not {'ray', 'rocksdict'} & sys.modules.keys()"


def run(*parts: str, stdin: bytes = b"") -> None:
    """Run a program in a fresh interpreter, and fail with its output unless it succeeds."""
    program = "\n".join(["import sys", *map(textwrap.dedent, parts)])
    result = subprocess.run([sys.executable, "-c", program], input=stdin, capture_output=True, check=False)
    assert result.returncode == 0, f"{program}\n{result.stderr.decode()}"


def until[T](condition: Callable[[], T | None], what: str = "the condition", *, timeout_s: float = HANG_TIMEOUT) -> T:
    """Poll until ``condition()`` returns a true value, and return that value.

    Pass ``timeout_s`` only if a timeout in the product could otherwise make the condition true for the wrong reason.
    """
    began = time.monotonic()
    while not (value := condition()):
        elapsed = time.monotonic() - began
        assert elapsed < timeout_s, f"timed out waiting for {what}"
        time.sleep(min(0.001 + elapsed / 4, 0.2))  # backs off, because polling competes with the awaited work
    return value
