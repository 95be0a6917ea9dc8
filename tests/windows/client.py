"""Programs for the simulation. The arguments are a function's name and its URLs."""

import asyncio
import os
import pickle
import sys
import types
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module
from typing import Any

from typer.testing import CliRunner

import rayraft
from rayraft.cli import MODULE_BY_COMMAND, WINDOWS_COMMANDS, app
from rayraft.gateway.connection import connection_to
from rayraft.gateway.tokens import Credentials
from rayraft.gateway.url import parse_url
from rayraft.links.link import LinkLost
from rayraft.machine.pickling.recursion import with_deep_stack

run_command = partial(CliRunner().invoke, app, catch_exceptions=False)


def error_of(call: Any) -> str:
    try:
        call()
    except rayraft.RayraftError as error:
        return str(error)
    return ""


def data(url: str) -> None:
    kv = rayraft.connect(url)
    changes = iter(rayraft.watch(kv, key="ключ"))
    kv.put("ключ", "值")
    assert next(change for change in changes if change.kind == "put").value == "值"
    large = os.urandom(3 << 20)
    kv.put("large", large)
    assert pickle.loads(pickle.dumps(kv)).get("large") == large
    results = [kv.increment.remote("n") for _ in range(100)]
    connection_to(parse_url(url)[0], Credentials.of()).link.close(LinkLost("the network changed"))
    assert [each.result() for each in results] == [*range(1, 101)]
    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(kv.increment, ["m"] * 40)) == [*range(1, 41)]

    async def read() -> Any:
        return await asyncio.gather(kv.get.remote("n"), kv.get.remote("m"))

    assert asyncio.run(read()) == [100, 40]
    assert kv.cluster.status()


def everything(kv_url: str, coordinator_url: str) -> None:
    data(kv_url)
    coord = rayraft.connect(coordinator_url)
    queue = rayraft.Queue(coord, "jobs")
    with rayraft.Lock(coord, "lock"):
        queue.put("job")
        assert queue.get() == "job"

    async def lock() -> None:
        async with rayraft.Lock(coord, "lock"):
            pass

    asyncio.run(lock())
    assert rayraft.Flow(coord, "flow", lambda: 7).start().result(30) == 7

    async def workflow() -> int:
        return await asyncio.sleep(0, 8)

    assert rayraft.Flow(coord, "local", lambda: rayraft.step(abs)(-8)).result(30) == 8
    assert rayraft.Flow(coord, "async", workflow).result(30) == 8
    for command in (["locks"], ["flows", "list"]):
        assert run_command([*command, coordinator_url]).exit_code == 0
    everything.held = rayraft.Lock(coord, "held at exit").acquire()
    assert everything.held


def without_nodes() -> None:
    sys.modules["ray"] = types.ModuleType("ray")  # the application may use Ray for something else
    for name in rayraft.__all__:
        getattr(rayraft, name)
    assert rayraft.Cluster | None
    for call in (
        partial(rayraft.start, rayraft.KeyValue),
        partial(rayraft.restore, "backup"),
        partial(rayraft.as_actor, None),
        partial(rayraft.forget, "kv"),
        partial(rayraft.connect, "kv"),
        partial(import_module, "rayraft.testing"),
        rayraft.benchmark,
    ):
        assert "nodes need Linux" in error_of(call)
    assert "Windows path" in error_of(partial(rayraft.step, abs, spill_dir="results"))

    def count(depth: int) -> int:
        return depth and count(depth - 1) + 1

    assert with_deep_stack(partial(count, 3000)) == 3000


def commands() -> None:
    assert "scan" in run_command(["--help"]).output
    for name in MODULE_BY_COMMAND:
        assert run_command([name, "--help"]).exit_code == 0, name
    for name in [*(MODULE_BY_COMMAND.keys() - WINDOWS_COMMANDS), "status", "scan"]:
        result = run_command([name, "kv"])
        assert (result.exit_code, "Linux" in result.output) == (2, True), name


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
