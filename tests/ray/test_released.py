"""A program of this version meets groups and machines that have a released one."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import ray

import rayraft
from tests.certificates import create_certificates
from tests.tarballs import extract

HERE = Path(__file__).parents[2]

HOST = """
    import sys, ray, rayraft
    ray.init(num_cpus=4, include_dashboard=False, log_to_driver=False)
    group = rayraft.start(rayraft.KeyValue, name="kv", data_dir=sys.argv[1], allow_colocated=True)
    group.put("a", 1)
    print(ray.get_runtime_context().gcs_address, flush=True)
    sys.stdin.read()
"""
PROGRAM = """
    import sys, ray, rayraft
    from rayraft.ray.cluster import shut_down

    def attempt(name, call):
        try:
            print(name, call(), flush=True)
        except rayraft.RayraftError as error:
            print(name, type(error).__name__, " ".join(str(error).split()), flush=True)

    ray.init(sys.argv[1], log_to_driver=False)
    options = {"data_dir": sys.argv[2], "allow_colocated": True}
    attempt("connect", lambda: rayraft.connect("kv").get("a"))
    attempt("start", lambda: rayraft.start(rayraft.KeyValue, name="new", **options))
    attempt("shutdown", lambda: shut_down("kv"))
"""


def released(commit: str, path: Path) -> Path:
    """Put the package of a released commit into a folder of its own."""
    done = subprocess.run(["git", "-C", HERE, "archive", commit, "rayraft"], capture_output=True, check=False)
    if done.returncode:
        pytest.skip(f"the history of this copy does not go back to {commit}")
    extract(done.stdout, path / commit)
    return path / commit


def python(code: str, package: Path, path: Path, *arguments: str) -> subprocess.Popen[str]:
    script = path / f"{package.name}.py"
    script.write_text("\n".join(line.removeprefix("    ") for line in code.splitlines()))
    (path / "empty").mkdir(exist_ok=True)
    return subprocess.Popen(
        [sys.executable, script, *arguments],
        env=os.environ | {"PYTHONPATH": str(package), "PYTHONDONTWRITEBYTECODE": "1"},
        cwd=path / "empty",  # Ray's workers also look for modules there
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.parametrize(("commit", "connects"), [("d27a0d8", "WrongVersion"), ("b13eb54", "1")])
def test_connecting_to_an_older_release_works_or_raises_wrong_version(
    commit: str, connects: str, tmp_path: Path
) -> None:
    package = released(commit, tmp_path)
    with python(HOST, package, tmp_path, str(tmp_path / "data")) as host:
        assert host.stdin is not None
        assert host.stdout is not None
        address = host.stdout.readline().strip()
        new = tmp_path / "new"
        new.mkdir()
        (new / "rayraft").symlink_to(Path(rayraft.__file__).parent)
        program = python(PROGRAM, new, tmp_path, address, str(tmp_path / "other"))
        told = dict(line.split(" ", 1) for line in program.communicate()[0].splitlines())
        host.stdin.close()
    assert told["connect"].startswith(connects), told
    assert told["start"].startswith("WrongVersion machine "), told
    assert str(package) in told["start"]
    assert told["shutdown"] == "None", told


UPGRADE = """
    import os, subprocess, sys, threading, ray, rayraft

    installed, newer, data, shards, links = sys.argv[1:]
    ray.init(num_cpus=4, include_dashboard=False, log_to_driver=False)
    options = {"shards": int(shards)} if int(shards) else {"settings": rayraft.Settings(links=links == "True")}
    kv = rayraft.start(rayraft.KeyValue, name="kv", data_dir=data, allow_colocated=True, timeout_s=120, **options)
    counts, stop = dict.fromkeys("abcd", 0), threading.Event()

    def load():
        while not stop.wait(0.005):
            for key in counts:
                counts[key] += 1
                assert kv.increment(key) == counts[key] == kv.get(key)

    writer = threading.Thread(target=load)
    writer.start()
    os.unlink(installed)
    os.symlink(newer, installed)
    restart = f'''
    import ray, rayraft
    ray.init({ray.get_runtime_context().gcs_address!r}, log_to_driver=False)
    cluster = rayraft.connect("kv").cluster

    def has_manifest_after_start():
        options = dict(name="kv", data_dir={data!r}, allow_colocated=True, upgrade=False)
        started = rayraft.start(rayraft.KeyValue, **options).cluster
        first = started.groups[0] if {shards} else started
        return bool(ray.get(first.actor(first.leader()).sharding.remote())[0].get("manifest"))

    assert not has_manifest_after_start()
    cluster.restart_nodes()
    assert has_manifest_after_start() == bool({shards})
    groups = cluster.groups.values() if {shards} else [cluster]
    assert all(report.protocol > 11 for group in groups for report in group.reports().values())
    '''
    restarted = subprocess.run([sys.executable, "-c", restart], stdout=sys.stderr).returncode == 0
    survived = writer.is_alive()
    stop.set()
    writer.join()
    print(restarted, survived, counts["a"] > 10, counts == {key: kv.get(key) for key in counts})
"""


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.parametrize(("shards", "links"), [(0, True), pytest.param(0, False, marks=pytest.mark.slow), (2, True)])
def test_rolling_upgrade_from_the_last_release_succeeds_under_load(shards: int, links: bool, tmp_path: Path) -> None:
    """A client of the release keeps writing while every node moves to this version."""
    installed = tmp_path / "installed"
    installed.symlink_to(released("68145007", tmp_path))
    arguments = map(str, (installed, HERE, tmp_path / "data", shards, links))
    with python(UPGRADE, installed, tmp_path, *arguments) as program:
        assert program.communicate()[0].splitlines()[-1] == "True True True True"


LINKED_AFTERWARDS = """
    def are_linked():
        groups = kv.cluster.groups.values() if int(shards) else [kv.cluster]
        return all(report.callers >= 2 for group in groups for report in group.reports().values())

    stop.clear()
    is_linked = any(are_linked() or stop.wait(0.1) for _ in range(600))
    print(is_linked, kv.increment("a") == counts["a"] + 1)
"""


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize("shards", [0, 2])
def test_a_rolling_upgrade_enables_tls_links(shards: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The release has no links under TLS. Its client keeps using Ray calls, while the upgraded nodes link up."""
    names = ("localhost", "127.0.0.1", ray.util.get_node_ip_address())
    for name, value in create_certificates(tmp_path / "tls", names).ray_environment().items():
        monkeypatch.setenv(name, value)
    installed = tmp_path / "installed"
    installed.symlink_to(released("68145007", tmp_path))
    arguments = map(str, (installed, HERE, tmp_path / "data", shards, True))
    with python(UPGRADE + LINKED_AFTERWARDS, installed, tmp_path, *arguments) as program:
        assert program.communicate()[0].splitlines()[-2:] == ["True True True True", "True True"]


WEIGHTS = """
import numpy as np
import rayraft

class Weights:
    def __init__(self):
        self.values = np.zeros((4, 8))
        self.rng = np.random.default_rng(0)
        self.peaks = []

    @rayraft.command
    def push(self, gradient):
        if gradient.max() == 0:
            raise ValueError("empty gradient")
        self.values += gradient * self.rng.random(8)
        self.peaks.append(self.values.max())
        return len(self.peaks)

    @rayraft.query
    def pull(self):
        return self.values
"""
UPGRADE_WEIGHTS = """
    import itertools, os, subprocess, sys, threading, numpy as np, ray, rayraft
    from concurrent.futures import ThreadPoolExecutor
    from weights import Weights

    installed, newer, data = sys.argv[1:]
    ray.init(num_cpus=1, include_dashboard=False, log_to_driver=False)
    settings = rayraft.Settings(digest_entries=10, snapshot_entries=40, snapshot_trailing=5)
    group = rayraft.start(Weights, name="weights", data_dir=data, settings=settings, timeout_s=120)
    plain, stop, steps = Weights(), threading.Event(), itertools.count()

    def push(weights, gradient):
        try:
            return weights.push(gradient)
        except ValueError:
            return "rejected"

    def step():
        gradient = np.full((4, 8), next(steps) % 7)
        assert push(group, gradient) == push(plain, gradient)
        assert np.array_equal(group.pull(), plain.pull())

    def replicas():
        found = [report.replica for report in group.cluster.reports().values() if getattr(report, "replica", None)]
        assert not any(replica.divergence or replica.snapshot_error for replica in found), found
        return found

    def step_until_compared_and_saved():
        index = group.cluster.leader_report()[1].commit
        while sum(min(replica.checked, replica.snapshot) > index for replica in replicas()) < 3:
            step()

    def repeat(action, interval):
        while not stop.wait(interval):
            action()

    step_until_compared_and_saved()
    os.unlink(installed)
    os.symlink(newer, installed)
    restart = f'''
    import ray, rayraft
    ray.init({ray.get_runtime_context().gcs_address!r}, log_to_driver=False)
    from rayraft.ray.spec import PROTOCOL_VERSION
    cluster = rayraft.connect("weights").cluster
    cluster.restart_nodes()
    assert all(report.protocol == PROTOCOL_VERSION for report in cluster.reports().values())
    '''
    with ThreadPoolExecutor() as pool:  # a restart erases a node's report, so watch them throughout
        load, watch = pool.submit(repeat, step, 0.005), pool.submit(repeat, replicas, 0.2)
        restarted = subprocess.run([sys.executable, "-c", restart], stdout=sys.stderr)
        stop.set()
    load.result(), watch.result(), restarted.check_returncode()
    step_until_compared_and_saved()
    assert len(group.cluster.wait_until_equal(120)) == 3
"""


@pytest.mark.long
@pytest.mark.cluster
def test_mixed_versions_agree_on_a_numpy_class_during_a_rolling_upgrade(tmp_path: Path) -> None:
    """Old and new nodes compare digests and exchange snapshots, while an old client checks every answer."""
    (tmp_path / "weights.py").write_text(WEIGHTS)
    installed = tmp_path / "installed"
    installed.symlink_to(released("7b1cd879", tmp_path))
    with python(UPGRADE_WEIGHTS, installed, tmp_path, *map(str, (installed, HERE, tmp_path / "data"))) as program:
        try:
            output, _ = program.communicate()
        finally:
            program.terminate()  # after a timeout
    assert program.returncode == 0, output
