"""A virtual environment on another Python version, with a gateway client's dependencies but without Ray or RocksDB."""

from __future__ import annotations

import contextlib
import fcntl
import os
import pwd
import shutil
import subprocess
import sys
import warnings
from collections.abc import Iterator
from functools import cache
from pathlib import Path

DEPENDENCIES = "cloudpickle>=3.0,<4", "google-crc32c>=1.5,<2", "msgspec>=0.19,<1", "sortedcontainers>=2.4,<3"
MINOR_VERSIONS = 14, 13, 12, 11, 10
INSTALL_SECONDS = 90


@cache
def client_python() -> str:
    """Return the environment's interpreter. If none can be created, warn and return this one."""
    root = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "rayraft-tests"
    root.mkdir(parents=True, exist_ok=True)
    reason = "no other supported version is on the PATH or in pyenv"
    with (root / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for minor, python in _other_interpreters():
            try:
                return _environment(python, root / f"client-3.{minor}")
            except subprocess.SubprocessError as error:
                reason = str(error)
                break
    warnings.warn(f"the gateway's client runs on the cluster's Python version: {reason}", stacklevel=2)
    return sys.executable


def _other_interpreters() -> Iterator[tuple[int, str]]:
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path(pwd.getpwuid(os.getuid()).pw_dir, ".pyenv"))
    for minor in MINOR_VERSIONS:
        if minor != sys.version_info.minor:
            for python in (shutil.which(f"python3.{minor}"), *pyenv.glob(f"versions/3.{minor}.*/bin/python")):
                if python and _succeeds(python, "-c", "import ensurepip, ssl, venv"):  # a pyenv shim may be inactive
                    yield minor, str(python)


def _environment(base: str, directory: Path) -> str:
    python, stamp = directory / "bin/python", directory / "installed"
    if not (stamp.exists() and stamp.read_text() == repr(DEPENDENCIES) and _succeeds(python, "-c", "import msgspec")):
        for command in ([base, "-m", "venv", "--clear", directory], [python, "-m", "pip", "install", *DEPENDENCIES]):
            subprocess.run(command, check=True, timeout=INSTALL_SECONDS, stdin=subprocess.DEVNULL)
        stamp.write_text(repr(DEPENDENCIES))
    return str(python)


def _succeeds(*command: str | Path) -> bool:
    with contextlib.suppress(OSError):
        return subprocess.run(command, capture_output=True, stdin=subprocess.DEVNULL).returncode == 0
    return False
