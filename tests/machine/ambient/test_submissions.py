"""A command cannot submit Ray work or call another group."""

import logging
from collections.abc import Callable
from typing import Any

import pytest
import ray

import rayraft
from rayraft.machine.ambient.submissions import refuse_ray_work
from rayraft.machine.wire.requests import AMBIENT_RULES
from rayraft.ray.private import call_before_submissions
from rayraft.testing import Sandbox
from rayraft.testing.node import replica_execution_context
from tests.machine.ambient.support import Node

task: Any = ray.remote(lambda: None)
actor_class: Any = ray.remote(type("Worker", (), {}))


@pytest.fixture
def submitted(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    found: list[object] = []
    for owner in (ray.actor.ActorMethod, ray.actor.ActorClass, ray.remote_function.RemoteFunction):
        monkeypatch.setattr(owner, "_remote", lambda self, *_, **__: found.append(self))
    return found


class Signups:
    def __init__(self) -> None:
        task.remote()

    @rayraft.command
    def add(self, uses_actor: bool) -> None:
        (actor_class if uses_actor else task).remote()

    @rayraft.query
    def report(self) -> None:
        task.remote()


def test_only_a_command_is_refused(submitted: list[object]) -> None:
    with Sandbox() as sandbox:
        signups = sandbox.start(Signups)
        for uses_actor in (False, True):
            with pytest.raises(rayraft.BadCall, match=r"cannot submit Ray work.*do it in the caller"):
                signups.add(uses_actor)
        assert len(submitted) == 1
        signups.report()
        task.remote()
    assert len(submitted) == 3


def test_older_entries_and_log_handlers_still_submit(submitted: list[object]) -> None:
    class Forwarder(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            task.remote()

    call_before_submissions(refuse_ray_work)
    logger = logging.Logger("forwarded")
    logger.addHandler(Forwarder())
    Node().run(lambda: task.remote(), rules=AMBIENT_RULES - 1)
    Node().run(lambda: logger.warning("placed"))
    assert len(submitted) == 2


def put_in_batch(store: Any) -> None:
    with store.batch() as batch:
        batch.put("a", 1)


@pytest.mark.parametrize(
    "call", [lambda store: store.put("a", 1), lambda store: store.put.remote("a", 1), put_in_batch]
)
def test_call_to_another_group_is_refused(call: Callable[[Any], object]) -> None:
    with Sandbox() as sandbox:
        store = sandbox.start(rayraft.KeyValue)
        with replica_execution_context():
            outcome = Node().run(lambda: call(store))
        assert store.get("a") is None
    with pytest.raises(rayraft.BadCall, match="cannot call a replicated object"):
        raise outcome
