"""The directories that long runs write their results to."""

import tempfile
from pathlib import Path

from rayraft.errors import BadConfiguration


def prepare_output_directory(directory: Path, *verdicts: str) -> None:
    """Create the directory before the run, so that a bad path costs no results. Raises BadConfiguration.

    ``verdicts`` names files of an earlier run to delete, so that an interrupted run cannot appear to have passed.
    """
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for name in verdicts:
            (directory / name).unlink(missing_ok=True)
        tempfile.TemporaryFile(dir=directory).close()  # permissions prove nothing for root
    except OSError as error:
        problem = "it is a file" if isinstance(error, FileExistsError) else error.strerror
        raise BadConfiguration(
            f"cannot write the report to {directory}: {problem}. Choose a writable directory"
        ) from error
