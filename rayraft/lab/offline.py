"""The environment that keeps the Rays of the lab and the tests away from cloud metadata and usage servers.

Even with usage statistics off, a Ray head queries the cloud metadata addresses unless ``~/ray_bootstrap_config.yaml``
exists, and a head from `ray start` reports to Ray's usage server that they are off.
"""

import contextlib
import os
from pathlib import Path
from typing import Final

BOOTSTRAP_CONFIG: Final = "ray_bootstrap_config.yaml"


def offline_environment(home: Path) -> dict[str, str]:
    """Prepare ``home`` as a home directory for Ray, and return the environment variables that select it."""
    if not os.path.lexists(home / BOOTSTRAP_CONFIG):
        (home / BOOTSTRAP_CONFIG).write_text("{}\n")
    return {"HOME": str(home), "RAY_USAGE_STATS_ENABLED": "0", "RAY_USAGE_STATS_REPORT_URL": ""}


def mirror_home(mirror: Path) -> None:
    """Link the entries of the user's home into ``mirror``, so that Ray's processes find their packages and settings.

    ``.ray`` is left out, because Ray refuses a link there.
    """
    with contextlib.suppress(OSError, RuntimeError):  # a container's user may have no home
        for entry in Path.home().iterdir():
            if entry.name not in (BOOTSTRAP_CONFIG, ".ray"):
                (mirror / entry.name).symlink_to(entry)
