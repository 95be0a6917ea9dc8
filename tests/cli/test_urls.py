"""Commands that take a gateway's URL in place of the group name."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.client.identity import has_exited, process_name
from rayraft.gateway.certificates import self_signed_certificate
from rayraft.gateway.server import Gateway, GatewayConfig
from rayraft.gateway.tokens import TOKEN_VARIABLE, TokenSet
from rayraft.gateway.url import GatewayAddress
from rayraft.ray.gateway import RayDirectory
from tests.cli.support import invoke
from tests.support import ASSERT_NO_RAY, run

URL = "rayraft://127.0.0.1:1/kv"  # never contacted
TOKEN = "0123456789abcdef-secret"
# The command on a machine without Ray and RocksDB, whose processes the nodes cannot check.
OUTSIDE = """
import sys
sys.modules.update(ray=None, rocksdict=None)
from rayraft.client import identity
identity._machine_id = lambda: "f" * identity._MACHINE_ID_DIGITS
from rayraft.cli import app
app()
"""


@pytest.mark.parametrize(
    "arguments",
    [
        ["scale", URL, "3"],
        ["reshard", URL, "3"],
        ["shutdown", URL],
        ["backup", URL, "file"],
        ["restore", "file", "--name", URL, "--data-dir", "data"],
        ["archive", "flush", URL],
        *([command, URL] for command in ("top", "events", "restart", "snapshot", "forget", "retry", "skip")),
    ],
    ids=lambda arguments: arguments[0],
)
def test_admin_commands_reject_a_gateway_url(arguments: list[str]) -> None:
    result = invoke(*arguments)
    assert result.exit_code == 2
    assert "administration needs Ray" in result.stderr
    assert "with the name 'kv'" in result.stderr


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["list", "--address", URL], "not a gateway's URL"),
        (["get", URL, "key", "--address", "127.0.0.1:1"], "omit --address"),
        (["get", "kv", "key", "--token-file", "token"], "'kv' is a name"),
        (["status", "kv", "--ca-file", "ca.pem"], "'kv' is a name"),
        (["get", URL, "key"], "Pass --token-file, or set RAYRAFT_TOKEN"),
        (["get", URL, "key", "--token-file", TOKEN], "cannot be read"),
        (["get", URL, "key", f"--token={TOKEN}"], "No such option"),
        (["get", f"{URL}?token={TOKEN}", "key"], "an option other than"),
        (["snapshot", f"{URL}?token={TOKEN}"], "an option other than"),
    ],
)
def test_misplaced_options_are_usage_errors(
    arguments: list[str], message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(TOKEN_VARIABLE, raising=False)
    result = invoke(*arguments)
    assert result.exit_code == 2
    assert message in result.stderr
    assert TOKEN not in result.output


@pytest.mark.long
def test_data_commands_import_neither_ray_nor_rocksdb() -> None:
    run("from rayraft.cli import coordination, data, flows, jobs, status", ASSERT_NO_RAY)


class Outside:
    """A gateway with TLS, and the command line of its client."""

    def __init__(self, directory: Path) -> None:
        certificate = self_signed_certificate(directory / "certificate.pem")
        self.gateway = Gateway(GatewayConfig("127.0.0.1", 0, TokenSet([TOKEN]), certificate), RayDirectory())
        self._address = GatewayAddress("127.0.0.1", self.gateway.port, certificate.fingerprint)
        self._token_file = directory / "token"
        self._token_file.write_text(f"{TOKEN}\n")

    def start(self, command: str, name: str, *arguments: str) -> subprocess.Popen[str]:
        options = [self._address.url(name), "--token-file", str(self._token_file)]
        return subprocess.Popen(
            [sys.executable, "-c", OUTSIDE, *command.split(), *options, *arguments],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip

    def run(self, command: str, name: str, *arguments: str, code: int = 0) -> str:
        with self.start(command, name, *arguments) as process:
            output = process.communicate()[0]
        assert process.returncode == code, output
        return output


@pytest.fixture
def outside(ray_cluster: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Outside]:
    outside = Outside(tmp_path_factory.mktemp("gateway"))
    with contextlib.closing(outside.gateway):
        yield outside


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.parametrize("shards", [None, pytest.param(2, marks=pytest.mark.slow)])
def test_data_commands_and_status_work_through_a_gateway_url(
    start_group: Callable[..., Any], outside: Outside, shards: int | None, request: pytest.FixtureRequest
) -> None:
    name = "by-url"
    handle = start_group(rayraft.KeyValue, name=name, nodes=1, shards=shards)
    request.addfinalizer(handle.cluster.shutdown)
    assert outside.run("put", name, "color", "red") == "OK\n"
    assert outside.run("get", name, "color") == outside.run("call", name, "get", "color") == "red\n"
    assert outside.run("get", name, "size", code=1) == f"error: {name!r} has no key 'size'\n"
    status, expected = json.loads(outside.run("status", name, "--json")), invoke("status", name, "--json").output
    assert status.keys() == json.loads(expected).keys()
    assert status.get("groups", {}).keys() == json.loads(expected).get("groups", {}).keys()
    assert ("not available through a gateway" if shards is None else "status 'rayraft://") in outside.run(
        "status", name
    )


@pytest.mark.long
@pytest.mark.cluster
def test_lock_is_held_while_the_command_runs(start_group: Callable[..., Any], outside: Outside) -> None:
    coordinator = start_group(rayraft.Coordinator, name="url-locks", nodes=1)
    lock = rayraft.Lock(coordinator, "nightly")
    with outside.start("lock", coordinator.name, "nightly", "--", "sh", "-c", "echo begun; read line; exit 3") as job:
        assert job.stdout is not None
        assert job.stdout.readline() == "begun\n"
        assert "held by" in outside.run("locks", coordinator.name)
        assert lock.acquire(timeout=0) is None
        assert (job.communicate("\n")[0], job.returncode) == ("", 3)
    assert lock.acquire(timeout=0) is not None
    assert "has no runs" in outside.run("flows list", coordinator.name)
    assert "has no failed jobs" in outside.run("jobs failed", coordinator.name)


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize("fault", ["gateway stopped", "client suspended", "client killed"])
def test_job_of_a_disconnected_lock_holder_exits_before_another_client_gets_the_lock(
    start_group: Callable[..., Any], outside: Outside, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    default = rayraft.Settings.replica_config
    monkeypatch.setattr(rayraft.Settings, "replica_config", lambda *args: replace(default(*args), silence=15.0))
    coordinator = start_group(rayraft.Coordinator, name="url-lost", nodes=1)
    lock = rayraft.Lock(coordinator, "nightly")
    with outside.start("lock", coordinator.name, "nightly", "--", "sh", "-c", "echo $$; exec cat") as job:
        assert job.stdout is not None
        command = process_name(int(job.stdout.readline()))
        assert lock.acquire(timeout=17) is None  # the lease is renewed
        assert not has_exited(command)
        if fault == "gateway stopped":
            outside.gateway.close()
        else:
            job.send_signal(signal.SIGSTOP if fault == "client suspended" else signal.SIGKILL)
        try:
            assert lock.acquire(timeout=60) is not None
            assert has_exited(command)
        finally:
            job.send_signal(signal.SIGCONT)
    assert job.returncode != 0
