"""Commands sent with ``.remote()`` are carried out, however the process, task or actor that sent them ends."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import textwrap
import uuid
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import ray
from ray.exceptions import RayActorError

import rayraft
from rayraft.lab.bench.peers.outside import RAY_CLIENT_SERVER_ENV
from rayraft.ray import context as process
from rayraft.ray.client import exit_hooks

SENT = 2000
SCRIPT = """
    import sys
    import ray, rayraft

    context = ray.init(address=sys.argv[1], log_to_driver=False, logging_level="ERROR")
    counter = rayraft.connect("ending")
    for _ in range(int(sys.argv[2])):
        counter.increment.remote(sys.argv[3])
    exec(sys.argv[4])
"""


@pytest.fixture(scope="module")
def counter(ray_cluster: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[rayraft.Handle]:
    handle = rayraft.start(
        rayraft.KeyValue,
        name="ending",
        nodes=1,
        data_dir=tmp_path_factory.mktemp("ending"),
        allow_colocated=True,
        supervise=False,
        timeout_s=60,
    )
    yield handle
    handle.cluster.shutdown()


# What Ray says of its client server, which has too little time on a busy machine.
TOO_SLOW = ("Starting Ray client server failed", "Proxy failed to Connect to backend")


def run_scripts(counter: rayraft.Handle, address: str, ends: dict[str, int]) -> None:
    """Run a script for each of the ``ends``, its last line, all at once. Each is given with its exit status."""

    def run(end: str) -> tuple[subprocess.Popen[str], str]:
        key = uuid.uuid4().hex  # of its own: a script that is run again may have sent its commands before
        command = [sys.executable, "-c", textwrap.dedent(SCRIPT), address, str(SENT), key, end]
        return subprocess.Popen(command, stderr=subprocess.PIPE, text=True), key

    for end, (script, key) in {end: run(end) for end in ends}.items():
        _, said = script.communicate(timeout=120)
        while any(slow in said for slow in TOO_SLOW):
            script, key = run(end)
            _, said = script.communicate(timeout=120)
        assert (script.returncode, counter.get(key)) == (ends[end], SENT), said


@pytest.mark.cluster
def test_script_drains_pending_commands_before_exiting(counter: rayraft.Handle) -> None:
    ends = {"pass": 0, "sys.exit(3)": 3, "raise ValueError": 1, "ray.shutdown()": 0}
    run_scripts(counter, ray.get_runtime_context().gcs_address, ends)


@pytest.fixture
def ray_client(ray_cluster: None) -> Iterator[str]:
    """Start a server of Ray Client. Return its address."""
    pytest.importorskip("grpc")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    address = ray.get_runtime_context().gcs_address
    command = [sys.executable, "-m", "ray.util.client.server", "--address", address, "--host", "127.0.0.1"]
    env = {**os.environ, **RAY_CLIENT_SERVER_ENV}
    with subprocess.Popen([*command, "--port", str(port)], stderr=subprocess.DEVNULL, env=env) as server:
        yield f"ray://127.0.0.1:{port}"
        server.kill()


@pytest.mark.cluster
@pytest.mark.long  # Ray Client starts a server process for each connection
def test_script_on_ray_client_drains_pending_commands_before_exiting(counter: rayraft.Handle, ray_client: str) -> None:
    again = "ray.shutdown(); ray.init(sys.argv[1], log_to_driver=False)"
    run_scripts(counter, ray_client, dict.fromkeys(["pass", "with context: pass", again], 0))


def send(handle: rayraft.Handle, key: str) -> None:
    for _ in range(SENT):
        handle.increment.remote(key)


class Sender:
    def __init__(self, handle: rayraft.Handle) -> None:
        self.handle = handle

    def send(self, key: str) -> None:
        send(self.handle, key)

    def send_and_exit(self, key: str) -> None:
        send(self.handle, key)
        ray.actor.exit_actor()


def in_a_task(handle: rayraft.Handle, key: str) -> None:
    ray.get(ray.remote(num_cpus=0, max_calls=1)(send).remote(handle, key))


def with_a_connection_of_its_own(handle: rayraft.Handle, key: str) -> None:
    @ray.remote(num_cpus=0)
    def connect_and_send() -> None:
        send(rayraft.connect("ending"), key)

    ray.get(connect_and_send.remote())


def in_an_actor(handle: rayraft.Handle, key: str) -> None:
    ray.get(ray.remote(num_cpus=0)(Sender).remote(handle).send.remote(key))


def in_an_actor_that_exits(handle: rayraft.Handle, key: str) -> None:
    sender = ray.remote(num_cpus=0)(Sender).remote(handle)
    with pytest.raises(RayActorError):
        ray.get(sender.send_and_exit.remote(key))


@pytest.mark.cluster
@pytest.mark.parametrize("way", [in_a_task, with_a_connection_of_its_own, in_an_actor, in_an_actor_that_exits])
def test_commands_sent_by_a_task_are_applied_before_its_result_returns(
    counter: rayraft.Handle, way: Callable[..., Any]
) -> None:
    """The task's process may be killed at any time after that, and is killed when the job ends."""
    way(counter, way.__name__)
    assert counter.get(way.__name__) == SENT


# --- where it is waited, without Ray ----------------------------------------------------------------------------------


@pytest.fixture
def events(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return the list to which each wait is added. It takes no time."""
    happened: list[str] = []
    monkeypatch.setattr(exit_hooks, "wait_for_pending_commands", lambda end: happened.append(f"waited at {end}"))
    return happened


def test_ray_shutdown_drains_pending_commands_first(events: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray, "shutdown", lambda **options: events.append(f"shut down {options}"))
    for _ in range(2):
        exit_hooks.install_drain_hooks()
    ray.shutdown(wait_for_processes=True)
    assert events == ["waited at the shutdown of Ray in this process", "shut down {'wait_for_processes': True}"]
    assert not process._shutting_down


@pytest.mark.parametrize(("asyncio", "exits", "waits"), [(0, 0, True), (0, 1, True), (1, 0, False), (1, 1, True)])
def test_ray_task_waits_for_its_pending_commands_before_ray_marks_it_finished(
    asyncio: bool, exits: bool, waits: bool, events: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The methods of an asyncio actor run at the same time, so none of them may stop the others."""
    core = SimpleNamespace(current_actor_is_asyncio=lambda: asyncio, get_current_actor_should_exit=lambda: exits)
    worker = SimpleNamespace(
        mode=ray.WORKER_MODE, core_worker=core, record_task_log_end=lambda *_: events.append("noted")
    )
    monkeypatch.setattr(ray._private.worker, "global_worker", worker)
    monkeypatch.setattr(exit_hooks, "install_cancellation_check", lambda: None)
    for _ in range(2):
        exit_hooks.install_drain_hooks()
    worker.record_task_log_end("task", 0)
    assert events == ["waited at the end of this task"] * waits + ["noted"]
