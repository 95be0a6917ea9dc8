"""The walk-through in docs/getting-started/scaling.md works as written, by its instructions for a single computer."""

import contextlib
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import ray
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from rayraft.lab.offline import offline_environment
from rayraft.lab.ports import reserve_port
from rayraft.sharding.handle import ShardedHandle
from tests.docs.pages import ROOT, blocks, commands, prose
from tests.docs.session import matches
from tests.ray.local_machines import alone
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("light_ray")]

PAGE = ROOT / "docs/getting-started/scaling.md"
INLINE_CODE = re.findall(r"`([^`]+)`", prose(PAGE))
DATA = {f"key-{number}": number for number in range(1000)}
# At each `rayraft status`: the machines of each shard, and the machines in all.
LAYOUTS = [([1], 1), ([3], 3), ([5], 5), ([5, 5, 5], 5), ([5, 5, 5], 5)]
RAY_VERSION = tuple(map(int, ray.__version__.split(".")[:2]))


@pytest.mark.release
def test_scaling_tutorial_keeps_its_data_while_growing_from_one_machine_to_shards(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="rr-", ignore_cleanup_errors=True) as short:  # socket paths must be short
        alone(partial(follow_page, short), tmp_path)


def follow_page(ray_tmpdir: str, home: Path) -> None:
    for name in ("RAY_ADDRESS", "RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"):
        os.environ.pop(name, None)
    os.environ.update(offline_environment(home), RAY_TMPDIR=ray_tmpdir)
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    os.chdir(home)
    for block in blocks(PAGE):
        assert block.title or block.language == "console", f"this test would not run the block at line {block.line}"
        if block.title:
            Path(block.title).write_text(block.text)

    port, layouts = reserve_port(), []
    with contextlib.ExitStack() as stack:
        for command in (command for block in blocks(PAGE) if not block.title for command in commands(block)):
            words = [os.path.expanduser(word) for word in shlex.split(command.text)]
            if words[:2] == ["ray", "start"]:
                stack.enter_context(ray_node(words, port))
                if "--head" in words:
                    stack.enter_context(ray.init(address=f"127.0.0.1:{port}", log_to_driver=False))
            elif words[:2] == ["ray", "stop"]:  # it would also stop the clusters of other tests
                continue
            elif words[:2] != ["ray", "get-auth-token"] or RAY_VERSION >= (2, 60):
                output = run(words)
                assert matches(command.output, output), f"`{command.text}` printed:\n{output}"
            if words[:2] == ["rayraft", "status"]:
                layouts.append(checked_layout("kv"))
                if layouts[-1] == ([3], 3):
                    move_colocated_nodes(home)
    assert layouts == LAYOUTS


def run(words: list[str]) -> str:
    """Return the output of a command. rayraft runs in this process, which saves a connection to Ray each time."""
    if words[0] == "rayraft":
        result = CliRunner().invoke(app, words[1:], env={"COLUMNS": "120", "NO_COLOR": "1", "TERM": "dumb"})
        assert result.exit_code == 0, f"{shlex.join(words)}: {result.output} {result.exception!r}"
        return result.output
    done = subprocess.run(words, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=120)
    assert done.returncode == 0, done.stdout
    return done.stdout


@contextlib.contextmanager
def ray_node(words: list[str], port: int) -> Iterator[None]:
    """Run a `ray start` of the page in the foreground. The head gets free ports, so that tests can run side by side."""
    (single_computer_options,) = [code for code in INLINE_CODE if code.startswith("--num-cpus")]
    words = [word.replace("HEAD:6379", f"127.0.0.1:{port}") for word in words]
    words += [*single_computer_options.split(), "--block", "--include-log-monitor=false"]
    if "--head" in words:
        words += [f"--port={port}", f"--ray-client-server-port={reserve_port()}", "--include-dashboard=false"]
    with tempfile.NamedTemporaryFile() as output:
        process, log = subprocess.Popen(words, stdout=output, stderr=output), Path(output.name)
        try:
            until(lambda: "block forever" in log.read_text() or process.poll() is not None, "Ray")
            assert process.poll() is None, log.read_text()
            yield
        finally:
            process.terminate()
            process.wait()


def checked_layout(name: str) -> tuple[list[int], int]:
    """Check that an object has the page's data and accepts writes. Return its machines per shard, and in all."""
    with rayraft.connect(name) as kv:
        assert dict(rayraft.iterate(kv)) == DATA
        kv.put("key-0", 0)
        status: Any = kv.cluster.status(60)  # a node that replies late has no report
        shards = status.values() if isinstance(kv, ShardedHandle) else [status]
    homes = [[report.home for report in reports.values()] for reports in shards]
    assert all(len(set(shard)) == len(shard) for shard in homes), f"nodes of one shard share a machine: {homes}"
    return [len(shard) for shard in homes], len({home for shard in homes for home in shard})


def move_colocated_nodes(home: Path) -> None:
    """Follow the page's alternative for a group that has three nodes on the first machine."""
    options: dict[str, Any] = {"placement": ["m1"], "allow_colocated": True, "supervise": False}
    kv: Any = rayraft.start(rayraft.KeyValue, name="colocated", data_dir=home / "colocated", **options)
    kv.put_many(DATA)
    for code in INLINE_CODE:
        if code.startswith("rayraft replace") and "--machine" in code:
            run(code.replace(" kv ", " colocated ").split())
    assert checked_layout("colocated") == ([3], 3)
    kv.cluster.shutdown()
