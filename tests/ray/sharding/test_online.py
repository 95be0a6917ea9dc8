"""A group that was started without shards is sharded online, and stays one object."""

import json
import pickle
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from rayraft.errors import BadCall, BadConfiguration
from rayraft.gateway.actor import RayDirectory
from rayraft.gateway.server import Gateway, GatewayConfig
from rayraft.gateway.tokens import TokenSet
from rayraft.ray.admin.cluster import find_cluster
from rayraft.ray.discovery.names import actor_names, list_groups
from tests.ray.sharding.support import DATA, MOVED, connect_alone, options, writing
from tests.support import HANG_TIMEOUT

__all__ = ["options"]
TOKEN = "t" * 32
FORKING_CLIENT = """
import os, sys, rayraft
count = rayraft.connect(sys.argv[1]).count
print(count(), flush=True)
input()
for _ in range(2):  # before and after the parent learns of the shards
    if not os.fork():
        print(count(), flush=True)
        os._exit(0)
    os.wait()
    print(count(), flush=True)
"""


@pytest.fixture
def url(options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setenv("RAYRAFT_TOKEN", TOKEN)
    gateway = Gateway(GatewayConfig("127.0.0.1", 0, TokenSet([TOKEN]), None, allows_plain=True), RayDirectory())
    yield f"rayraft://127.0.0.1:{gateway.port}/{options['name']}"
    gateway.close()


def test_group_sharded_under_load_is_backed_up_resumed_and_restored_whole(
    options: dict[str, Any], url: str, tmp_path: Path
) -> None:
    archive, file, expected = tmp_path / "archive", tmp_path / "whole.backup", dict(DATA)
    kv: Any = rayraft.start(rayraft.KeyValue, archive=archive, **options)
    kv.put_many(DATA)
    kv.cluster.backup(file)
    with pytest.raises(BadConfiguration, match="'spread' is not sharded: start it without shards="):
        rayraft.start(rayraft.KeyValue, shards=2, **options)

    elsewhere = pickle.loads(pickle.dumps(kv)).cluster
    with idle_handles_that_follow("spread"), idle_handles_that_follow(url), forking_client(url), writing(kv, expected):
        run("reshard", "spread", 2)
    check_commands_cover_all_shards()
    check_first_shard_does_not_pass_for_the_object(kv, file)
    assert [*elsewhere.backup(tmp_path / "backup")] == [0, 1]
    run("shutdown", "spread")
    assert not [name for name in actor_names() if name.startswith("spread")]

    kv = rayraft.start(rayraft.KeyValue, archive=archive, **options)
    assert (dict(rayraft.iterate(kv)), len(kv.cluster.groups)) == (expected, 2)
    earlier = time.time()
    gather_in_one_shard(kv, elsewhere)
    kv.cluster.reshard(2)  # the new shard takes over the archive of the removed one
    kv.put(MOVED, -1)
    kv.cluster.shutdown()
    assert len(json.loads(run("archive", "verify", archive, "--json"))["archives"]) == 2

    for at, state in ((earlier, expected), (None, DATA | {MOVED: -1})):
        kv = rayraft.restore(archive, at=at, **options | {"data_dir": tmp_path / f"restored-{at}"})
        assert (dict(rayraft.iterate(kv)), len(kv.cluster.groups)) == (state, 2)
        kv.cluster.shutdown()


def run(*words: object, exit_code: int = 0) -> str:
    result = CliRunner().invoke(app, [*map(str, words)], env={"COLUMNS": "200"})
    assert result.exit_code == exit_code, (result.output, result.exception)
    return result.output


@rayraft.transaction
def add_nothing(kv: Any, key: str) -> Any:
    return kv.increment(key, 0)


@contextmanager
def idle_handles_that_follow(name: str) -> Iterator[None]:
    """Open handles before a reshard. Afterwards, the first call of each is of another kind."""
    with ExitStack() as stack:
        idle = [stack.enter_context(connect_alone(name)) for _ in range(7)]
        items = rayraft.iterate(idle.pop(), page_size=3)
        first = next(items)[0]
        yield
        assert [first, *(key for key, _ in items)] == sorted(DATA)
        value = idle.pop().options(read="linearizable").get(MOVED)
        assert idle.pop().options(durability="archive").increment(MOVED, 0) == value
        assert add_nothing(idle.pop(), MOVED) == value
        assert idle.pop().options(max_staleness_s=HANG_TIMEOUT).count() == len(DATA)
        with rayraft.watch(idle.pop(), key=MOVED) as watch:
            while watch.next(HANG_TIMEOUT).value != value:
                pass
        with pytest.raises(BadCall, match="has 2 shards"), rayraft.watch(idle.pop()) as watch:
            watch.next(HANG_TIMEOUT)


@contextmanager
def forking_client(url: str) -> Iterator[None]:
    command = [sys.executable, "-c", FORKING_CLIENT, url]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
        assert client.stdout is not None
        assert client.stdout.readline() == f"{len(DATA)}\n"
        yield
        assert client.communicate("\n", timeout=HANG_TIMEOUT)[0].split() == [str(len(DATA))] * 4


def check_commands_cover_all_shards() -> None:
    for command in (["list"], ["status", "spread"], ["events", "spread"], ["snapshot", "spread"], ["top", "spread"]):
        output = run(*command)
        assert "spread#0" in output
        assert "spread#1" in output
    assert "spread#1" not in run("status", "spread#0")
    assert "spread#1 has 1 voter" in run("scale", "spread", 1)
    assert "no shard of 'spread' is stuck" in run("retry", "spread", exit_code=1)


def check_first_shard_does_not_pass_for_the_object(kv: Any, file: Path) -> None:
    complete = file.read_bytes()
    with pytest.raises(BadConfiguration, match="has been sharded"):  # as if the reshard began during the call
        find_cluster("spread").backup(file)
    with pytest.raises(BadConfiguration, match="is a file"):
        kv.cluster.backup(file)
    assert file.read_bytes() == complete
    assert 0 < rayraft.connect("spread#0").count() < len(DATA)


def gather_in_one_shard(kv: Any, original: Any) -> None:
    """``original`` is the cluster of a handle from before the sharding, which describes a single group again."""
    kv.cluster.reshard(1)
    if "spread#1" in list_groups():  # the sessions from before the shutdown have not expired
        run("shutdown", "spread#1")
    assert original.leader() == 1
    assert not original.configuration().preferred
    kv.put_many(DATA)  # atomic again
