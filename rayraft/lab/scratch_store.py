"""A temporary object store for the archives of a benchmark or chaos run."""

import contextlib
import os
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from rayraft.lab.s3_server import S3Server, find_weed
from rayraft.ray.embedding import preserve_env_vars

SEAWEEDFS_LABEL: Final = "SeaweedFS (S3) on loopback"
DIRECTORY_LABEL: Final = "a local directory"


def can_run_s3_server() -> bool:
    return find_weed() is not None and find_spec("obstore") is not None


@contextlib.contextmanager
def local_s3_server(directory: Path) -> Iterator[S3Server]:
    """Run a server, and make it the only S3 endpoint of this process and of the processes that it starts."""
    with S3Server(directory) as server:
        inherited = [name for name in os.environ if name.startswith("AWS_")]
        with preserve_env_vars([*inherited, *server.env]):
            for name in inherited:
                del os.environ[name]
            os.environ.update(server.env)
            yield server
