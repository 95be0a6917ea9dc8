"""Ray's ways to end a process fail as calls on a node, and replay as they first ran."""

import signal
import subprocess
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any
from unittest.mock import Mock

import pytest
import ray

import rayraft
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.api.services import Services
from rayraft.machine.wire.requests import ACTOR_RULES
from rayraft.ray.process.exits import refusing_functions, replace_in_modules
from rayraft.testing import Sandbox

OWN_ACTOR = b"own"
ON_NODE = refusing_functions(OWN_ACTOR.hex())
EXITS: dict[str, Callable[[], None]] = {
    "exit_actor": ON_NODE[ray.actor.exit_actor],
    "kill": lambda: ON_NODE[ray.kill](Mock(ray.actor.ActorHandle, _actor_id=OWN_ACTOR), no_restart=True),
    "shutdown": ON_NODE[ray.shutdown],
}


class Stoppable:
    @rayraft.command
    def stop(self, how: str) -> None:
        EXITS[how]()

    @rayraft.command
    async def stop_async(self, how: str) -> None:
        EXITS[how]()

    @rayraft.command(when=lambda self, how: EXITS[how]())
    def stop_in_guard(self, how: str) -> None:
        pass

    @rayraft.query
    def stop_in_query(self, how: str) -> None:
        EXITS[how]()


@pytest.mark.parametrize("how", EXITS)
def test_ending_the_process_through_ray_raises_bad_call(how: str) -> None:
    with Sandbox() as sandbox:
        handle = sandbox.start(Stoppable)
        for method in (handle.stop, handle.stop_async, handle.stop_in_guard, handle.stop_in_query):
            with pytest.raises(rayraft.BadCall, match=rf"{how}\(\).*not allowed.*cluster\.shutdown"):
                method(how)


def test_commands_in_an_older_log_keep_their_outcomes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "services", Services())
    monkeypatch.setattr(APPLY_CONTEXT, "rules", ACTOR_RULES)
    monkeypatch.setattr(type(APPLY_CONTEXT), "is_in_command", lambda _: True)
    with pytest.raises(SystemExit):
        EXITS["exit_actor"]()
    with pytest.raises(TypeError, match="non-actor"):
        refusing_functions(own_actor=None)[ray.actor.exit_actor]()
    assert [EXITS[how]() for how in ("kill", "shutdown")] == [None, None]


def test_other_actors_can_still_be_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    killed: list[Any] = []
    monkeypatch.setattr(ray, "kill", lambda actor, **options: killed.append((actor, options)))
    other = Mock(ray.actor.ActorHandle, _actor_id=b"other")
    refusing_functions(OWN_ACTOR.hex())[ray.kill](other, no_restart=False)
    assert killed == [(other, {"no_restart": False})]


def test_function_is_replaced_under_any_name_in_modules_that_were_already_imported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def original() -> None:
        pass

    module = ModuleType("imported_earlier")
    vars(module)["alias"] = original
    monkeypatch.setitem(sys.modules, module.__name__, module)
    replace_in_modules({original: print})
    assert module.alias is print


@pytest.mark.long
def test_sigterm_ends_the_process_before_the_command_returns() -> None:
    program = """
import os, signal
from rayraft.ray.process.exits import guard_process_exits
signal.signal(signal.SIGTERM, lambda *_: None)
guard_process_exits(None)
os.kill(os.getpid(), signal.SIGTERM)
"""
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == -signal.SIGTERM
