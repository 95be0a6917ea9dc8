"""The environment of processes that have none of Linux's own calls."""

import os
from pathlib import Path

ROOT = Path(__file__).parents[2]
SITE = Path(__file__).with_name("site")


def without_linux() -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": os.pathsep.join([str(SITE), str(ROOT)])}
