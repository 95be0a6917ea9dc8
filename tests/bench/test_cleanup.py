"""A benchmark leaves nothing behind, however its driver ends, and deletes only what it created."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.bench.scratch import local_cleanup
from rayraft.bench.session import DataDirSettings, bench_session, temporary_group
from rayraft.errors import BadConfiguration
from rayraft.lab import janitor
from rayraft.lab.chaos.testbed.machines import wait_for, why_not
from rayraft.ray.admin.stop_snapshots import StopSnapshots
from rayraft.ray.discovery.names import actor_names
from rayraft.ray.discovery.registry import find_record
from rayraft.util.procfs import read_stat

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
TIMEOUT_SECONDS = 120.0
PRELUDE = """
import json, signal, sys
from pathlib import Path
from rayraft.bench.session import *
def ready(*facts):
    print(json.dumps(facts), file=sys.__stdout__, flush=True)
    sys.stdin.read()
"""


@contextlib.contextmanager
def driver(program: str, *arguments: object, **environment: str) -> Iterator[tuple[subprocess.Popen[str], Any]]:
    """Run a program until it calls `ready`. Yield it with the arguments of that call."""
    command, pipe = [sys.executable, "-c", PRELUDE + program, *map(str, arguments)], subprocess.PIPE
    with subprocess.Popen(
        command, stdin=pipe, stdout=pipe, text=True, start_new_session=True, env=os.environ | environment
    ) as process:
        try:
            assert process.stdout is not None
            yield process, json.loads(next(line for line in process.stdout if line.startswith("[")))
        finally:
            process.kill()


def is_running(pid: int) -> bool:
    try:
        return read_stat(pid).state != "Z"
    except OSError:
        return False


def descendants(pid: int) -> list[int]:
    children = [int(each) for path in Path(f"/proc/{pid}/task").glob("*/children") for each in path.read_text().split()]
    return [each for child in children for each in (child, *descendants(child))]


def eventually(condition: Callable[[], bool], otherwise: str) -> None:
    wait_for(condition, TIMEOUT_SECONDS, otherwise, every_s=0.1)


def janitor_actors() -> list[str]:
    actors = ray._private.state.actors().values()
    return [each["ActorClassName"] for each in actors if each["State"] != "DEAD" and "RayraftBench" in str(each)]


def test_data_dir_is_resolved_like_that_of_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    assert DataDirSettings(Path("~/disk")).data_dir == tmp_path / "home/disk"
    assert DataDirSettings(Path("disk")).data_dir == tmp_path / "disk"
    with pytest.raises(BadConfiguration, match="data_dir must be a directory"):
        DataDirSettings(Path("s3://bucket/disk"))


def test_only_empty_parents_that_the_run_created_are_deleted(tmp_path: Path) -> None:
    (existing := tmp_path / "e[x]isting").mkdir()
    with DataDirSettings(existing / "a*/b").directory() as directory:
        (directory / "data").touch()
    assert not [*existing.iterdir()]
    with DataDirSettings(existing / "a/b").directory():
        (existing / "a/result.json").touch()
    assert [path.name for path in existing.rglob("*")] == ["a", "result.json"]


def test_parent_is_deleted_when_directories_end_in_the_order_of_their_creation(tmp_path: Path) -> None:
    disks = DataDirSettings(tmp_path / "new")
    with local_cleanup(), contextlib.ExitStack() as first:
        first.enter_context(disks.directory())
        with disks.directory():
            first.close()
    assert not [*tmp_path.iterdir()]


def test_directory_is_deleted_under_any_machine_name(tmp_path: Path) -> None:
    (tmp_path / "m1/other").mkdir(parents=True)
    with DataDirSettings(tmp_path / "{machine}").directory() as directory:
        (tmp_path / "m1" / directory.name / "node-1").mkdir(parents=True)
    assert [path.name for path in tmp_path.rglob("*")] == ["m1", "other"]


def test_parents_created_under_a_machine_name_are_deleted(tmp_path: Path) -> None:
    with DataDirSettings(tmp_path / "m/{machine}/x").directory() as directory:
        (tmp_path / "m/m1/x" / directory.name).mkdir(parents=True)
    assert [*tmp_path.iterdir()] == []


def test_closed_janitor_signals_nothing() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child, janitor.Janitor() as guard:
        guard.signal_if_orphaned(child.pid, signal.SIGKILL)
    assert child.returncode == 0


def test_killed_driver_leaves_no_peer_and_only_kept_data(tmp_path: Path) -> None:
    program = """
from rayraft.bench.peers.processes import PeerProcess
root = Path(sys.argv[1])
with DataDirSettings(root / "a/b").directory() as gone, DataDirSettings(root / "kept", True).directory():
    PeerProcess().start(["sleep", "600"], gone / "log", as_client=True)
    ready()
"""
    with driver(program, tmp_path) as (process, _):
        started = descendants(process.pid)
    eventually(lambda: not any(map(is_running, started)), "processes remain")
    assert [path.parent.name for path in tmp_path.glob("*/*")] == os.listdir(tmp_path) == ["kept"]


GROUPS = """
from rayraft.bench.peers.processes import PeerCluster
disks, kept = DataDirSettings(Path(sys.argv[2], "new/data")), DataDirSettings(Path(sys.argv[2], "kept"), keep=True)
with bench_session(sys.argv[1]), temporary_group(disks, **json.loads(sys.argv[3])) as store, disks.directory() as gone:
    peers = PeerCluster([], gone / "peers", 1)
    peers.start([["sleep", "600"]])
    with kept.directory() as directory:
        (directory / "file").touch()
        ready(store.cluster.name, ray.get(peers.actors[0].pid.remote()))
"""


def test_shared_cluster_is_cleaned_when_the_driver_dies_with_all_its_processes(
    start_group: Callable[..., Any], tmp_path: Path
) -> None:
    own, address = start_group(rayraft.KeyValue, "bench-own", nodes=1), ray.get_runtime_context().gcs_address
    with driver(GROUPS, address, tmp_path, json.dumps({"nodes": 1, "shards": 2})) as (process, (name, peer)):
        assert janitor_actors()
        assert [*tmp_path.glob("new/**/node-1")]
        for pid in descendants(process.pid):
            os.kill(pid, signal.SIGKILL)
    eventually(lambda: not janitor_actors() and not is_running(peer), "the janitor or the peer remains")
    assert not [actor for actor in actor_names() if actor.startswith(name)]
    assert find_record(f"{name}#0") is None
    assert not (tmp_path / "new").exists()
    assert [*tmp_path.glob("kept/*/file")]
    own.put("still", b"running")


@pytest.mark.parametrize(("keep", "options"), [(False, {"shards": 2}), (True, {})], ids=["deleted", "kept"])
def test_only_kept_data_gets_a_final_snapshot(
    ray_cluster: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keep: bool, options: dict[str, int]
) -> None:
    taken: list[StopSnapshots] = []
    monkeypatch.setattr(StopSnapshots, "take", lambda self, *_, **__: taken.append(self))
    with temporary_group(DataDirSettings(tmp_path, keep), nodes=1, supervise=False, **options) as store:
        store.put("key", "value")
    assert bool(taken) == any(tmp_path.iterdir()) == keep
    assert not [actor for actor in actor_names() if actor.startswith(store.cluster.name)]


def test_interrupted_shutdown_is_finished_when_the_session_ends(
    ray_cluster: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    disks = DataDirSettings(tmp_path / "new")
    with pytest.raises(KeyboardInterrupt), bench_session(None), temporary_group(disks, nodes=1) as store:
        monkeypatch.setattr(type(store.cluster), "_terminate", interrupt)
    assert not [actor for actor in actor_names() if actor.startswith(store.cluster.name)]
    assert not [*tmp_path.iterdir()]
    eventually(lambda: not janitor_actors(), "the janitor remains")


@pytest.mark.cluster
@pytest.mark.release
def test_killed_driver_leaves_nothing_of_its_own_ray(tmp_path: Path) -> None:
    short = os.environ.get("RAY_TMPDIR", "/tmp")  # socket paths are limited in length
    options = json.dumps({"nodes": 1})
    with driver(GROUPS, "local", tmp_path, options, TMPDIR=str(tmp_path), RAY_TMPDIR=short) as (process, _):
        started = descendants(process.pid)
    eventually(lambda: not any(map(is_running, started)), "processes remain")
    assert not [*tmp_path.glob("new"), *tmp_path.glob("rayraft*")]


@pytest.mark.skipif(why_not() is not None, reason="machines cannot be emulated here")
@pytest.mark.long
def test_killed_driver_leaves_no_emulated_machine(tmp_path: Path) -> None:
    program = f"""
from rayraft.bench import emulated
from rayraft.bench.plan import Plan
emulated.RayOptions = lambda cores: None
with emulated.emulated_machines(Plan(disks=DataDirSettings(Path(sys.argv[1]))), 1, 0) as machines:
    code = "with DataDirSettings(Path(sys.argv[1])).directory(): print(sys.argv[2], flush=True); signal.pause()"
    facts = json.dumps([machines.network, str(machines.base)])
    emulated.run_on_first_machine(machines, [sys.executable, "-c", {PRELUDE!r} + code, sys.argv[1], facts])
"""
    with driver(program, tmp_path / "data") as (process, (network, base)):
        started = descendants(process.pid)
        assert [*tmp_path.glob("data/*")]
    eventually(lambda: not any(map(is_running, started)), "processes remain")
    assert not any(map(os.path.exists, (tmp_path / "data", base, f"/sys/class/net/{network}")))
