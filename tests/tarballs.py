"""Unpacks the project's own tar files on every supported Python."""

import io
import tarfile
from pathlib import Path


def extract(tarball: bytes, target: Path, filter: str = "data") -> None:
    """Apply ``filter`` if this Python has extraction filters, which early patch releases lack."""
    with tarfile.open(fileobj=io.BytesIO(tarball)) as archive:
        archive.extractall(target, **({"filter": filter} if hasattr(tarfile, "data_filter") else {}))
