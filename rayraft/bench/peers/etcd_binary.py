"""Find the etcd server to compare with, and its version."""

import os
import re
import shutil
import subprocess
from pathlib import Path

from rayraft.bench.peers.processes import NotInstalled
from rayraft.errors import BadConfiguration


def find_etcd(path: str | None) -> str:
    """Return the command that starts etcd: ``path``, or else the one on the PATH. Raises NotInstalled."""
    if path is None and not shutil.which("etcd"):
        raise NotInstalled("etcd is not installed (Debian: etcd-server); or pass --etcd PATH")
    return path or "etcd"


def etcd_version(command: str) -> str:
    """Return a version such as 3.5.16, or an empty string if ``command`` does not run etcd."""
    try:
        ended = subprocess.run([command, "--version"], stdin=subprocess.DEVNULL, capture_output=True, timeout=30)
    except OSError, subprocess.TimeoutExpired:
        return ""
    found = re.match(rb"etcd Version: ([\w.+-]+)", ended.stdout)
    return found[1].decode() if found else ""


def check_etcd_path(given: str | Path) -> str:
    """Return the absolute path, because the members run in other working directories. Raises BadConfiguration."""
    path = os.path.abspath(shutil.which(command := os.path.expanduser(str(given))) or command)
    if not etcd_version(path):
        why = f"`{path} --version` does not print an etcd version" if os.path.exists(path) else f"{path} does not exist"
        raise BadConfiguration(
            f"etcd must be the path of an etcd server binary, but {why}. "
            "Give the executable itself, such as /opt/etcd/etcd"
        )
    return path
