"""Commands that take a gateway's URL in place of the group name."""

import subprocess
import sys
from functools import partial

import pytest

import rayraft
from rayraft.gateway.tokens import TOKEN_VARIABLE
from tests.cli.support import invoke
from tests.gateway.conftest import served as served
from tests.gateway.support import Served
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
        ["start", URL],
        ["destroy", URL, "--yes"],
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


def start_outside(served: Served, command: str, name: str, *arguments: str) -> subprocess.Popen[str]:
    options = [served.url(name), "--token-file", str(served.token_file), "--ca-file", str(served.files.ca)]
    return subprocess.Popen(
        [sys.executable, "-c", OUTSIDE, *command.split(), *options, *arguments],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    )  # fmt: skip


def run_outside(served: Served, command: str, name: str, *arguments: str, code: int = 0) -> str:
    with start_outside(served, command, name, *arguments) as process:
        output = process.communicate()[0]
    assert process.returncode == code, output
    return output


@pytest.mark.long
def test_data_commands_work_through_a_gateway_url(served: Served) -> None:
    outside = partial(run_outside, served)
    assert outside("put", "kv", "color", "red") == "OK\n"
    assert outside("get", "kv", "color") == outside("call", "kv", "get", "color") == "red\n"
    assert outside("get", "kv", "size", code=1) == "error: 'kv' has no key 'size'\n"


@pytest.mark.long
def test_lock_is_held_while_the_command_runs(served: Served) -> None:
    lock = rayraft.Lock(served.coord, "nightly")
    with start_outside(served, "lock", "coord", "nightly", "--", "sh", "-c", "echo begun; read line; exit 3") as job:
        assert job.stdout is not None
        assert job.stdout.readline() == "begun\n"
        assert "held by" in run_outside(served, "locks", "coord")
        assert lock.acquire(timeout=0) is None
        assert (job.communicate("\n")[0], job.returncode) == ("", 3)
    assert lock.acquire(timeout=0) is not None
    assert "has no runs" in run_outside(served, "flows list", "coord")
    assert "has no failed jobs" in run_outside(served, "jobs failed", "coord")
