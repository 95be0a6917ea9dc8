"""The page as a browser shows it."""

import shutil
import subprocess
from pathlib import Path

import pytest

CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")
ALONE = ("quic", "background-networking", "component-update", "sync", "extensions", "default-apps")
OPTIONS = ("--headless=new", "--no-sandbox", "--no-first-run", *(f"--disable-{each}" for each in ("gpu", *ALONE)))


def shown(url: str, profile: Path, milliseconds: int = 3000) -> str:
    """Return the document as it is so long after it was opened. ``profile`` is a directory for the browser."""
    if CHROMIUM is None:
        pytest.skip("needs chromium (Debian: chromium)")
    command = [CHROMIUM, *OPTIONS, f"--user-data-dir={profile}", f"--virtual-time-budget={milliseconds}"]
    return subprocess.run([*command, "--dump-dom", url], text=True, capture_output=True, timeout=120).stdout
