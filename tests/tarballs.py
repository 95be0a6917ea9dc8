"""Unpacks the project's own tar files on every supported Python."""

from __future__ import annotations

import io
import tarfile
from pathlib import Path


def extract(tarball: bytes, target: Path) -> None:
    """Keep absolute links, which release samples contain. Early patch releases of Python have no filters."""
    with tarfile.open(fileobj=io.BytesIO(tarball)) as archive:
        archive.extractall(target, **({"filter": "fully_trusted"} if hasattr(tarfile, "data_filter") else {}))
