"""Store a group that was sharded online, upgraded and shrunk: ``python -m tests.releases.manifest``."""

from __future__ import annotations

import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any

import rayraft
from tests.releases.calls import HERE, PROGRAMS, commit

SAMPLE_NAME = "manifest.txz"
USERS = [f"user-{number}" for number in range(20)]


def make_sample(directory: Path) -> None:
    from wallets import Wallets, WalletsInCents

    wallets: Any = rayraft.start(Wallets, name="wallets", nodes=1, supervise=False, data_dir=directory / "data")
    for user in USERS:
        wallets.deposit(user, 5)
    wallets.cluster.reshard(3)
    wallets.cluster.upgrade(WalletsInCents)
    wallets.cluster.reshard(2)
    wallets.cluster.backup(directory / "backup")
    wallets.cluster.shutdown()


if __name__ == "__main__":
    from tests.releases.make import _slim

    sys.path.insert(0, str(PROGRAMS / "wallets"))
    path = HERE / commit()[:7] / SAMPLE_NAME
    with tempfile.TemporaryDirectory() as scratch:
        make_sample(Path(scratch))
        path.parent.mkdir(exist_ok=True)
        with tarfile.open(path, "w:xz") as tar:
            for part in ("data", "backup"):
                tar.add(Path(scratch) / part, part, filter=_slim)
