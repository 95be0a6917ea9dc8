"""A virtual environment with old releases of NumPy and pandas. All other packages come from the current one."""

import fcntl
import hashlib
import os
import subprocess
import sys
import venv
from pathlib import Path

# The first releases with wheels for Python 3.14.
OLD = "numpy==2.3.2", "pandas==2.3.3", "pytz", "tzdata"


def create_environment(directory: Path, requirements: tuple[str, ...]) -> Path:
    """Create an environment in which ``requirements`` shadow the current packages, and return its interpreter."""
    venv.create(directory, symlinks=True)
    [site_packages] = directory.glob("lib/*/site-packages")
    for installed in cached_packages(requirements).iterdir():
        (site_packages / installed.name).symlink_to(installed)
    inherited = [path for path in sys.path if Path(path).name in ("site-packages", "dist-packages")]
    (site_packages / "inherited.pth").write_text("\n".join(inherited))
    return directory / "bin/python"


def cached_packages(requirements: tuple[str, ...]) -> Path:
    """Install ``requirements`` once for all checkouts, and return their directory."""
    key = hashlib.sha256(repr((sys.implementation.cache_tag, requirements)).encode()).hexdigest()[:12]
    root = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "rayraft-tests" / f"packages-{key}"
    root.mkdir(parents=True, exist_ok=True)
    target, stamp = root / "site-packages", root / "installed"
    with (root / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists():
            options = "--quiet", "--no-compile", "--no-deps", "--only-binary=:all:", "--upgrade", f"--target={target}"
            subprocess.run([sys.executable, "-m", "pip", "install", *options, *requirements], check=True)
            stamp.touch()
    return target
