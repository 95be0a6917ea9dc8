"""Store a one-node group that 2.0.0 cannot open, because its replay differs from a digest in its log.

Run ``python -m tests.releases.halted`` in a checkout of that release.
"""

import lzma
import os
import shutil
import sys
import tarfile
from contextlib import suppress
from pathlib import Path

import ray

import rayraft
from tests.releases.calls import HERE, PROGRAMS, commit
from tests.releases.crashed import without_owner
from tests.support import until

FILE = "halted.txz"
PROGRAM = PROGRAMS / "crawler"
WORK = Path("/tmp/rayraft-halted")
PAGES = [[f"site {page}/link {number}" for number in range(10)] for page in range(20)]


def is_needed(file: tarfile.TarInfo) -> tarfile.TarInfo | None:
    return None if Path(file.name).name.startswith(("LOG", "LOCK")) else without_owner(file)


def main() -> None:
    sys.path.insert(0, str(PROGRAM))
    from crawler import Crawler

    ray.init(address="local", num_cpus=2, include_dashboard=False, log_to_driver=False)
    options = {"name": "crawler", "nodes": 1, "data_dir": WORK, "supervise": False}
    crawler = rayraft.start(Crawler, **options)
    for links in PAGES:
        crawler.add(links)
    until(lambda: crawler.cluster.leader_report()[1].checked)
    crawler.cluster._terminate()
    with suppress(rayraft.StateDiverged):
        restarted = rayraft.start(Crawler, **options)
        until(lambda: restarted.cluster.status()[1].replica.diverged)
        restarted.cluster._terminate()
    ray.shutdown()

    path = HERE / commit()[:7] / FILE
    os.makedirs(path.parent, exist_ok=True)
    with lzma.open(path, "wb", preset=9) as packed, tarfile.open(fileobj=packed, mode="w") as archive:
        archive.add(WORK, arcname=".", filter=is_needed)
    shutil.rmtree(WORK)


if __name__ == "__main__":
    main()
