"""Gateway clients and the CLI in a simulation of Windows."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.gateway.server import Gateway, GatewayConfig
from rayraft.gateway.tokens import TokenSet
from rayraft.ray.gateway import RayDirectory
from tests.gateway.conftest import served as served
from tests.gateway.support import TOKEN, Served

pytestmark = pytest.mark.long
CLIENT, CLI = "tests.windows.client", "rayraft.cli"


def run(*arguments: str, ca_file: Path | str = "", stdout: int = subprocess.PIPE, exit_code: int = 0) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "tests.windows.simulation", *arguments],
        cwd=Path(__file__).parents[2],
        env=os.environ | {"RAYRAFT_TOKEN": TOKEN, "RAYRAFT_CA_FILE": str(ca_file)},
        stdout=stdout,
        stderr=subprocess.PIPE,
        encoding="utf-8",
        timeout=90,
    )
    assert (done.returncode, done.stderr) == (exit_code, ""), done.stderr
    return done.stdout


@pytest.mark.parametrize("uses_tls", [False, True])
def test_client_works_through_a_gateway(served: Served, uses_tls: bool) -> None:
    if not uses_tls:
        served.restart(allows_plain=True)
    run(CLIENT, "everything", served.url(), served.url("coord"), ca_file=served.files.ca if uses_tls else "")
    assert served.kv.get("n") == 100
    assert "lock/held at exit" not in served.coord.overview()


@pytest.mark.parametrize("program", ["without_nodes", "commands"])
def test_features_that_need_nodes_say_so(program: str) -> None:
    run(CLIENT, program)


def test_cli_takes_arguments_literally_and_prints_utf8(served: Served) -> None:
    run(CLI, "put", served.url(), "ключ", "*", ca_file=served.files.ca)
    assert run(CLI, "scan", served.url(), ca_file=served.files.ca) == "ключ\t*\n"


def test_cli_exits_quietly_when_its_output_pipe_is_closed(served: Served) -> None:
    served.kv.put("key", 1)
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb"):
        run(CLI, "scan", served.url(), ca_file=served.files.ca, stdout=writer, exit_code=1)


def test_sharded_handle_and_status_work_with_real_nodes(start_group: Any) -> None:
    cluster = start_group(rayraft.KeyValue, "windows", nodes=1, shards=2).cluster
    gateway = Gateway(GatewayConfig("127.0.0.1", 0, TokenSet([TOKEN]), None, allows_plain=True), RayDirectory())
    try:
        url = f"rayraft://127.0.0.1:{gateway.port}/windows"
        run(CLIENT, "data", url)
        assert "2 shards" in run(CLI, "status", url)
    finally:
        gateway.close()
        cluster.shutdown()
