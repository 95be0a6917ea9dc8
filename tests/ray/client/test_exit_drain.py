"""Commands sent with ``.remote()`` are carried out, however the process, task or actor that sent them ends."""

import subprocess
import sys
import textwrap
from collections.abc import Callable
from typing import Any

import pytest
import ray
from ray.exceptions import RayActorError

import rayraft
from rayraft.ray import context as process
from rayraft.ray.client import exit_hooks

SENT = 2000
SCRIPT = """
    import sys
    import ray, rayraft

    ray.init(address=sys.argv[1], log_to_driver=False, logging_level="ERROR")
    counter = rayraft.connect("ending")
    for _ in range(int(sys.argv[2])):
        counter.increment.remote(sys.argv[3])
    exec(sys.argv[3])
"""


@pytest.fixture(scope="module")
def counter(start_shared: Callable[..., rayraft.Handle]) -> rayraft.Handle:
    return start_shared(rayraft.KeyValue, "ending", nodes=1, timeout=60)


@pytest.mark.parametrize(("ending", "status"), [("raise ValueError", 1), ("ray.shutdown()", 0)])
def test_script_drains_pending_commands_before_exiting(counter: rayraft.Handle, ending: str, status: int) -> None:
    command = [sys.executable, "-c", textwrap.dedent(SCRIPT), ray.get_runtime_context().gcs_address, str(SENT), ending]
    done = subprocess.run(command, capture_output=True, text=True)
    assert (done.returncode, counter.get(ending)) == (status, SENT), done.stderr


def send(handle: rayraft.Handle, key: str) -> None:
    for _ in range(SENT):
        handle.increment.remote(key)


class Sender:
    def __init__(self, handle: rayraft.Handle) -> None:
        self.handle = handle

    def send_and_exit(self, key: str) -> None:
        send(self.handle, key)
        ray.actor.exit_actor()


def in_a_task(handle: rayraft.Handle, key: str) -> None:
    name = handle.name
    ray.get(ray.remote(num_cpus=0, max_calls=1)(lambda: send(rayraft.connect(name), key)).remote())


def in_an_actor_that_exits(handle: rayraft.Handle, key: str) -> None:
    sender = ray.remote(num_cpus=0)(Sender).remote(handle)
    with pytest.raises(RayActorError):
        ray.get(sender.send_and_exit.remote(key))


class AsyncSender:
    async def send(self, handle: rayraft.Handle, key: str) -> None:
        send(handle, key)


def in_an_asyncio_actor(handle: rayraft.Handle, key: str) -> None:
    sender = ray.remote(num_cpus=0)(AsyncSender).remote()
    ray.get(sender.send.remote(handle, "the method that connects"))
    assert handle.get("the method that connects") == SENT
    ray.get(sender.send.remote(handle, key))
    ray.kill(sender)


@pytest.mark.parametrize("way", [in_a_task, in_an_actor_that_exits, in_an_asyncio_actor])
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
