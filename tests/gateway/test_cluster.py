"""`rayraft gateway` on a Ray cluster."""

import json
import multiprocessing
import os
import pickle
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.gateway import handles
from rayraft.gateway.actor import _actor_name
from rayraft.gateway.tokens import read_tokens
from rayraft.lab.ports import reserve_port
from rayraft.ray.discovery.names import NAMESPACE
from tests.cli.support import invoke
from tests.windows import support as windows

pytestmark = pytest.mark.cluster
COMMAND = [sys.executable, "-m", "rayraft.cli", "gateway"]


def environment(state: Path) -> dict[str, str]:
    return os.environ | {"XDG_STATE_HOME": str(state), "RAY_ADDRESS": ray.get_runtime_context().gcs_address}


class Instructions:
    """The line that a gateway prints for its clients, and its token."""

    def __init__(self, line: str, token_file: Path) -> None:
        self.line, self.token_file, self.token = line.strip(), token_file, read_tokens(token_file)[0]

    def connect(self, name: str) -> Any:
        return eval(self.line.replace("NAME", name))

    def url(self, name: str) -> str:
        return self.line.split('"')[1].replace("NAME", name)


@pytest.fixture(scope="module")
def gateway(ray_cluster: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Instructions]:
    """Start a gateway with its defaults."""
    state = tmp_path_factory.mktemp("state")
    with subprocess.Popen([*COMMAND, "--port", "0"], env=environment(state), stdout=subprocess.PIPE, text=True) as run:
        try:
            line = next(line for line in run.stdout if "rayraft.connect(" in line)
            instructions = Instructions(line, state / "rayraft/gateway/token")
            assert "fingerprint=sha256:" in line
            assert instructions.token not in line
            yield instructions
        finally:
            run.terminate()
    assert run.returncode == 0


@pytest.fixture(scope="module")
def store(start_shared: Any) -> Any:
    return start_shared(rayraft.KeyValue, "gateway-kv", nodes=1)


def assert_status_is_as_on_ray(gateway: Instructions, name: str) -> str:
    """Compare the fields of `rayraft status --json` by URL and by name, and return the text by URL."""
    by_url = gateway.url(name), "--token-file", str(gateway.token_file)
    status, expected = (json.loads(invoke("status", *target, "--json").stdout) for target in (by_url, [name]))
    assert status.keys() == expected.keys()
    assert status.get("groups", {}).keys() == expected.get("groups", {}).keys()
    return invoke("status", *by_url, "--verbose").output


@pytest.mark.usefixtures("store")
def test_status_command_takes_a_gateway_url(gateway: Instructions) -> None:
    assert "not available through a gateway" in assert_status_is_as_on_ray(gateway, "gateway-kv")


def test_gateway_handle_survives_node_replacement_and_restarts(start_group: Any, gateway: Instructions) -> None:
    cluster = start_group(rayraft.KeyValue, "gateway-members", nodes=1).cluster
    with gateway.connect("gateway-members") as kv:
        assert kv.increment("n") == 1
        cluster.replace_node(1)
        assert kv.increment("n") == 2
        cluster.shutdown()
        with pytest.raises(rayraft.CommandTimeout, match="serves no group 'gateway-members'"):
            kv.options(timeout=2).get("n")
        start_group(rayraft.KeyValue, "gateway-members", nodes=1)
        assert kv.increment("n") == 3


def test_sharded_store_follows_resharding_and_serves_the_cli_and_windows(
    start_group: Any, gateway: Instructions
) -> None:
    cluster = start_group(rayraft.KeyValue, "gateway-shards", nodes=1, shards=2).cluster
    keys = [f"key{number}" for number in range(50)]
    try:
        with gateway.connect("gateway-shards") as kv:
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
            assert dict(gateway.connect("gateway-shards").scan("key")) == dict.fromkeys(keys, 4)
            assert 0 < len(gateway.connect("gateway-shards#2").scan("key")) < len(keys)
            assert kv.cluster.status().keys() == {0, 1, 2}
        assert invoke("scan", "gateway-shards", "--keys-only", "--page-size", "7").stdout.split() == sorted(keys)
        assert "status 'rayraft://" in assert_status_is_as_on_ray(gateway, "gateway-shards")
        windows.run(windows.CLIENT, "data", gateway.url("gateway-shards"), token=gateway.token)
        assert "3 shards" in windows.run(windows.CLI, "status", gateway.url("gateway-shards"), token=gateway.token)
    finally:
        cluster.shutdown()


@pytest.mark.usefixtures("store")
def test_a_workflow_uses_gateway_handles_without_a_token(start_group: Any, gateway: Instructions) -> None:
    start_group(rayraft.Coordinator, "gateway-flows", nodes=1)

    def child(kv: Any) -> int:
        return rayraft.step(lambda: kv.increment("steps"))()

    def parent(coord: Any, kv: Any) -> tuple[int, int, bool]:
        counted = rayraft.Flow(coord, "child", child, kv).start().result()
        return counted, rayraft.receive(), rayraft.step(lambda: bool(handles._known_credentials))()

    with gateway.connect("gateway-flows") as coord, gateway.connect("gateway-kv") as kv:
        run = rayraft.Flow(coord, "parent", parent, coord, kv).start()
        run.send(7)
        assert run.result(120) == (1, 7, False)


@pytest.mark.usefixtures("store")
def test_ray_restarts_a_detached_gateway(tmp_path: Path) -> None:
    port = reserve_port()

    def run(*options: str) -> subprocess.CompletedProcess[str]:
        command = [*COMMAND, "--port", str(port), *options]
        return subprocess.run(command, env=environment(tmp_path), capture_output=True, text=True)

    started = run("--detach", "--groups", "gateway-kv")
    with eval(re.search(r"rayraft\.connect.*", started.stdout)[0]) as kv:
        assert kv.increment("n") == 1
        ray.kill(ray.get_actor(_actor_name(port), namespace=NAMESPACE), no_restart=False)
        assert "already running" in run("--detach").stderr
        assert kv.options(timeout=120).increment("n") == 2
    assert run("--stop").returncode == 0
    socket.create_server(("127.0.0.1", port)).close()
