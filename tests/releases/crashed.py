"""Store the groups of `programs/fleet` as a crash leaves them: each has a snapshot, and a log behind it.

They hold a script's classes, actor handles, a durable actor's state, locks, queue jobs and a suspended workflow.
"""

import json
import lzma
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import time
from pathlib import Path
from typing import Any

import ray

import rayraft
from tests.releases.calls import HERE, PROGRAMS, commit, shown

FILE = "crashed.txz"
SCRIPT = PROGRAMS / "fleet" / "fleet.py"
WORK = Path("/tmp/rayraft-crashed")  # the script names this path
DIRECTORIES = {
    "fleet": "fleet",
    "harbor": "harbor",
    "office": "office",
    "stock#0": "stock/shard-0",
    "stock#1": "stock/shard-1",
}
QUERIES: dict[str, list[tuple[str, list[Any]]]] = {
    "fleet": [("everything", [])],
    "harbor": [("count", []), ("get", ["loads"]), ("scan", ["durable/"])],
    "office": [("overview", []), ("runs", [])],
    "stock#0": [("scan", [])],
    "stock#1": [("scan", [])],
}


def describe(group: str) -> dict[str, Any]:
    handle = rayraft.connect(group)
    answers = [[method, args, shown(getattr(handle, method)(*args))] for method, args in QUERIES[group]]
    _, digest = handle.cluster.wait_until_equal()[1]
    return {"answers": answers, "digest": digest}


def kill_workers() -> None:
    """Their commands would change the coordinator after it has been described."""
    for actor in ray.util.list_named_actors(all_namespaces=True):
        if actor["name"].startswith("office:worker"):
            ray.kill(ray.get_actor(actor["name"], namespace=actor["namespace"]))
    time.sleep(5)  # the coordinator records their end


def kill_nodes() -> None:
    clusters = [rayraft.connect(group).cluster for group in DIRECTORIES]
    processes = {report.pid for cluster in clusters for report in cluster.status().values()}
    for process in processes:
        os.kill(process, signal.SIGSTOP)  # a killed node would be restarted at once
    shutil.copytree(WORK / "running", WORK / "crashed", symlinks=True, ignore=shutil.ignore_patterns("LOG*", "LOCK"))
    for process in processes:
        os.kill(process, signal.SIGKILL)


def without_owner(file: tarfile.TarInfo) -> tarfile.TarInfo:
    file.uid = file.gid = 0
    file.uname = file.gname = ""
    return file


def main() -> None:
    path = HERE / commit()[:7] / FILE
    shutil.rmtree(WORK, ignore_errors=True)
    WORK.mkdir()
    (WORK / "writing").touch()
    context = ray.init(address="local", num_cpus=4, include_dashboard=False, log_to_driver=False)
    os.environ["RAY_ADDRESS"] = context.address_info["gcs_address"]  # of the script
    command = [sys.executable, shutil.copy(SCRIPT, WORK), WORK / "running"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as script:
        assert "ready\n" in script.stdout
        kill_workers()
        groups = {group: describe(group) for group in DIRECTORIES}
        kill_nodes()
        script.kill()
    ray.shutdown()
    path.parent.mkdir(exist_ok=True)
    with lzma.open(path, "wb", preset=9) as packed, tarfile.open(fileobj=packed, mode="w") as archive:
        archive.add(WORK / "crashed", arcname=".", filter=without_owner)
    found = {"commit": commit(), "python": sys.version_info[:2], "groups": groups}
    path.with_suffix(".json").write_text(json.dumps(found, indent=1) + "\n")
    shutil.rmtree(WORK)


if __name__ == "__main__":
    main()
