"""A node that Ray starts again is known to be away at once, also to a program that has just begun."""

from concurrent.futures import Future, wait
from types import SimpleNamespace
from typing import Any

import pytest
from ray.exceptions import ActorUnavailableError

from rayraft.ray.admin import actors
from rayraft.ray.spec import explain_no_reply


class Restarting:
    """An actor as Ray has it while its process starts: the first call is held until another one comes."""

    def __init__(self) -> None:
        self.held: Future[Any] = Future()
        self.report = SimpleNamespace(remote=lambda: self.held)
        self.__ray_ready__ = SimpleNamespace(remote=self._refuse)

    def _refuse(self) -> None:
        self.held.set_exception(ActorUnavailableError("the actor is restarting", None))


def test_call_all_probes_an_unresponsive_node_and_detects_its_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    def wait_for(futures: list[Any], num_returns: int, timeout: float) -> tuple[list[Any], list[Any]]:
        done, silent = wait(futures, timeout)
        return list(done), list(silent)

    monkeypatch.setattr(actors, "ray", SimpleNamespace(wait=wait_for, get=lambda future: future.result()))
    monkeypatch.setattr(actors, "PROBE_DELAY_SECONDS", 0.01)
    well: Future[Any] = Future()
    well.set_result("a report")
    nodes = {1: SimpleNamespace(report=SimpleNamespace(remote=lambda: well)), 2: Restarting()}
    found = actors.call_all(nodes, "report", 60.0)
    assert found[1] == "a report"
    assert explain_no_reply(found[2]).startswith("its process has exited; Ray restarts it")
