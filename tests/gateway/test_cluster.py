"""`rayraft gateway` on a Ray cluster."""

from __future__ import annotations

import multiprocessing
import os
import pickle
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.connecting import remote
from rayraft.gateway.tokens import read_tokens
from rayraft.ray.gateway import _actor_name
from rayraft.ray.names import NAMESPACE

pytestmark = pytest.mark.long
COMMAND = [sys.executable, "-m", "rayraft.cli", "gateway"]


def environment(state: Path) -> dict[str, str]:
    return os.environ | {"XDG_STATE_HOME": str(state), "RAY_ADDRESS": ray.get_runtime_context().gcs_address}


@pytest.fixture(scope="module")
def connect(ray_cluster: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Any]]:
    """Start a gateway with its defaults, and connect with the line that it prints."""
    state = tmp_path_factory.mktemp("state")
    with subprocess.Popen([*COMMAND, "--port", "0"], env=environment(state), stdout=subprocess.PIPE, text=True) as run:
        try:
            line = next(line for line in run.stdout if "rayraft.connect(" in line)
            assert "fingerprint=sha256:" in line
            assert read_tokens(state / "rayraft/gateway/token")[0] not in line
            yield lambda name: eval(line.strip().replace("NAME", name))
        finally:
            run.terminate()
    assert run.returncode == 0


def test_gateway_handle_survives_node_replacement_and_restarts(start_group: Any, connect: Any) -> None:
    cluster = start_group(rayraft.KeyValue, "gateway-members", nodes=1).cluster
    with connect("gateway-members") as kv:
        assert kv.increment("n") == 1
        replacement = cluster.replace_node(1)
        assert kv.increment("n") == 2
        os.kill(kv.cluster.status()[replacement].pid, signal.SIGKILL)
        assert kv.options(timeout_s=120).increment("n") == 3
        cluster.shutdown()
        with pytest.raises(rayraft.CommandTimeout, match="serves no group 'gateway-members'"):
            kv.get("n")
        start_group(rayraft.KeyValue, "gateway-members", nodes=1)
        assert kv.increment("n") == 4


def test_a_sharded_handle_follows_resharding(start_group: Any, connect: Any) -> None:
    cluster = start_group(rayraft.KeyValue, "gateway-shards", nodes=1, shards=2).cluster
    keys = [f"key{number}" for number in range(50)]
    try:
        with connect("gateway-shards") as kv:
            passed = pickle.loads(pickle.dumps(kv))
            assert {kv.increment(key) for key in keys} == {1}
            assert {passed.increment(key) for key in keys} == {2}
            context, cached = multiprocessing.get_context("fork"), (kv.get, passed.get)
            resharded = context.Event()

            def read_in_child() -> None:
                resharded.wait()
                assert all(get(key) == 2 for get in cached for key in keys)

            assert all(get(key) == 2 for get in cached for key in keys)
            (child := context.Process(target=read_in_child, daemon=True)).start()
            cluster.reshard(3)
            resharded.set()
            child.join(60)
            assert child.exitcode == 0
            assert {kv.increment(key) for key in keys} == {3}
            assert {passed.increment(key) for key in keys} == {4}
            assert dict(connect("gateway-shards").scan("key")) == dict.fromkeys(keys, 4)
            assert 0 < len(connect("gateway-shards#2").scan("key")) < len(keys)
            assert kv.cluster.status().keys() == {0, 1, 2}
    finally:
        cluster.shutdown()


def test_a_workflow_uses_gateway_handles_without_a_token(start_group: Any, connect: Any) -> None:
    start_group(rayraft.Coordinator, "gateway-flows", nodes=1)
    start_group(rayraft.KeyValue, "gateway-kv", nodes=1)

    def child(kv: Any) -> int:
        return rayraft.step(lambda: kv.increment("n"))()

    def parent(coord: Any, kv: Any) -> tuple[int, int, bool]:
        counted = rayraft.Flow(coord, "child", child, kv).start().result()
        return counted, rayraft.receive(), rayraft.step(lambda: bool(remote._known_credentials))()

    with connect("gateway-flows") as coord, connect("gateway-kv") as kv:
        run = rayraft.Flow(coord, "parent", parent, coord, kv).start()
        run.send(7)
        assert run.result(120) == (1, 7, False)


def test_ray_restarts_a_detached_gateway(start_group: Any, tmp_path: Path) -> None:
    start_group(rayraft.KeyValue, "gateway-detached", nodes=1)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    def run(*options: str) -> subprocess.CompletedProcess[str]:
        command = [*COMMAND, "--port", str(port), *options]
        return subprocess.run(command, env=environment(tmp_path), capture_output=True, text=True)

    started = run("--detach", "--groups", "gateway-detached")
    with eval(re.search(r"rayraft\.connect.*", started.stdout)[0]) as kv:
        assert kv.increment("n") == 1
        ray.kill(ray.get_actor(_actor_name(port), namespace=NAMESPACE), no_restart=False)
        assert "already running" in run("--detach").stderr
        assert kv.options(timeout_s=120).increment("n") == 2
    assert run("--stop").returncode == 0
    socket.create_server(("127.0.0.1", port)).close()
