"""Durable actors without Ray: a sandbox is the store, and `FakeRay` stands in for the worker that runs the actor."""

import itertools
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import pytest

import rayraft
from rayraft.durable_actors import hosting, loading, methods
from rayraft.durable_actors.layout import Owner
from rayraft.testing import Sandbox

_task: ContextVar[str | None] = ContextVar("task", default=None)


class ProcessEnded(BaseException):
    """Raised in place of `os._exit`."""


class FakeRay:
    def __init__(self, sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch, store_class: type = rayraft.KeyValue) -> None:
        self.sandbox = sandbox
        self.store = sandbox.start(store_class, name="actors")
        self.name = "actor"
        self.actor_id = "first"
        self._numbers = itertools.count()
        monkeypatch.setattr(loading, "keepers", {})
        monkeypatch.setattr(hosting, "connect_to_store", sandbox.connect)
        monkeypatch.setattr(hosting, "actor_name", lambda: self.name)
        monkeypatch.setattr(hosting, "this_process", self._this_process)
        monkeypatch.setattr(hosting, "running_task", _task.get)
        monkeypatch.setattr(hosting, "end_process", self._end_process)

    def _this_process(self, actor: Any) -> Owner:
        return Owner(self.actor_id, secrets.token_hex(8), f"the actor {self.actor_id}")

    def _end_process(self) -> None:
        raise ProcessEnded

    def start(self, cls: type, *args: Any, actor_id: str = "first") -> Any:
        """Start a process. With an earlier ``actor_id``, that is a restart."""
        self.actor_id = actor_id
        return type(cls.__name__, (cls,), {"__ray_actor_class__": cls})(*args)

    @contextmanager
    def task(self, task_id: str | None = None) -> Iterator[None]:
        token = _task.set(task_id or f"task-{next(self._numbers)}")
        try:
            yield
        finally:
            _task.reset(token)

    def call(self, method: Any, *args: Any, task: str | None = None) -> Any:
        with self.task(task):
            try:
                return method(*args)
            finally:
                methods.keeper_of(method.__self__).check_invariants()

    async def call_async(self, method: Any, *args: Any, task: str | None = None) -> Any:
        with self.task(task):
            return await method(*args)

    def stored_values(self, actor: Any) -> dict[str, Any]:
        """Read an actor's state without disturbing the actor."""
        keeper = methods.keeper_of(actor)
        store = keeper._saver._store
        state, _ = store._load(store.ownership.read_small_keys())
        return keeper._codec.load_state(state)

    @property
    def requests(self) -> int:
        """The number of requests that the store has applied."""
        return self.sandbox._group("actors").node._replica.counters.requests
