"""A pytest plugin that keeps one test's clients, class registrations, log records and threads out of later tests.

After a test, it closes the clients that the test created, logs the errors that it did not retrieve, and restores the
class registries. A thread cannot be stopped from outside, so a test that leaves one running fails. Whatever a fixture
creates lasts as long as the fixture's scope.
"""

import gc
import sys
import threading
import time
import traceback
from collections.abc import Generator, Iterator, MutableMapping
from contextlib import contextmanager
from typing import Any
from weakref import WeakSet

import pytest

from rayraft.client.client import Client, live_clients
from rayraft.client.unretrieved import report_unretrieved
from rayraft.machine.code.canonical import _canonical_classes
from rayraft.machine.code.former_names import classes_by_former_name
from rayraft.machine.code.modules import restoring_overlay
from rayraft.machine.pickling.unpickling import unpickled_globals
from tests.support import HANG_TIMEOUT

REGISTRIES: tuple[MutableMapping[Any, type], ...] = (classes_by_former_name, _canonical_classes)
# Name prefixes of the threads that may outlive a test.
BACKGROUND_THREADS = (
    # One per process, started on first use.
    "pytest_timeout",
    "rayraft-deadman",
    "rayraft-descriptors",
    "rayraft-errors",
    "rayraft-helper",
    "rayraft-remote",
    "rayraft-keepalives",
    "rayraft-lifelines",
    "rayraft-links",
    "rayraft-resolve",
    "rayraft-steps",
    # These exit when their owner is collected, which a fixture's value is only after the check.
    "rayraft-gateway-client",
    "rayraft-standby",
    "ThreadPoolExecutor-",
)
UNCHECKED_MARKERS = frozenset({"cluster", "long"})  # their threads are not checked
COLLECT_AFTER_SECONDS = 0.25
PASSED = pytest.StashKey[bool]()


class Snapshot:
    """The process-wide state at the start of a scope."""

    def __init__(self) -> None:
        self.clients = WeakSet(_clients())
        self.threads = set(threading.enumerate())
        self.registries = [dict(registry.items()) for registry in REGISTRIES]

    def new_clients(self) -> list[Client]:
        return [client for client in _clients() if client not in self.clients]

    def new_threads(self) -> list[threading.Thread]:
        return [thread for thread in threading.enumerate() if thread not in self.threads]

    def keep_additions_since(self, other: Snapshot) -> None:
        self.clients.update(other.new_clients())
        self.threads.update(other.new_threads())
        for registry, saved, before in zip(REGISTRIES, self.registries, other.registries, strict=True):
            saved.update({key: cls for key, cls in registry.items() if before.get(key) is not cls})

    def restore_registries(self) -> None:
        for registry, saved in zip(REGISTRIES, self.registries, strict=True):
            for key in registry.keys() - saved.keys():
                registry.pop(key, None)
            registry.update(saved)


_snapshots: dict[str, Snapshot] = {}  # by active scope
_module_fixtures: set[str] = set()  # the names of the current module's module-scoped and class-scoped fixtures


def _clients() -> list[Client]:
    """Return the open clients. The set is copied atomically, because another thread may add to it."""
    references = live_clients.data.copy()  # type: ignore[attr-defined]
    return [client for reference in references if (client := reference()) is not None and not client.closed]


@contextmanager
def _isolated(scope: str) -> Iterator[Snapshot]:
    _snapshots[scope] = Snapshot()
    try:
        yield _snapshots[scope]
    finally:
        report_unretrieved()  # otherwise a garbage collection would log them during a later test
        _snapshots.pop(scope).restore_registries()


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any]) -> Generator[None, object, object]:
    """Protect what a fixture creates from the cleanup of narrower scopes that have already begun."""
    if fixturedef.scope == "function" or not _snapshots:
        return (yield)
    outlives_module = fixturedef.scope in {"package", "session"}
    if not outlives_module:
        _module_fixtures.add(fixturedef.argname)
    before = Snapshot()
    try:
        return (yield)
    finally:
        for scope, snapshot in _snapshots.items():
            if scope == "function" or outlives_module:
                snapshot.keep_additions_since(before)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """Record success, because a test that raises may not have stopped its threads."""
    yield
    item.stash[PASSED] = True


@pytest.fixture(scope="module", autouse=True)
def _isolate_module() -> Iterator[None]:
    with _isolated("module") as before, restoring_overlay():  # a node in this process installs its stored modules
        yield
        _module_fixtures.clear()
        for client in before.new_clients():
            client.close()  # even an idle one keeps looking for its nodes


@pytest.fixture(autouse=True)
def _isolate_test(request: pytest.FixtureRequest) -> Iterator[None]:
    unpickled_globals.clear()  # the replay check would follow those of all earlier tests
    with _isolated("function") as before:
        yield
        markers = {marker.name for marker in request.node.iter_markers()}
        # A shared handle may create its client and threads lazily, in any test that uses it.
        if "cluster" in markers or {"ray_cluster", *_module_fixtures}.intersection(request.fixturenames):
            return
        for client in before.new_clients():
            client.close()
        if PASSED in request.node.stash and not markers & UNCHECKED_MARKERS:
            _join_threads(before)


def _is_checked(thread: threading.Thread) -> bool:
    is_native = isinstance(thread, threading._DummyThread)  # Python cannot tell when it exits
    return not is_native and not thread.name.startswith(BACKGROUND_THREADS)


def _join_threads(before: Snapshot) -> None:
    """Wait for the test's threads to exit, and fail with the stacks of those that hang."""
    deadline = time.monotonic() + HANG_TIMEOUT
    while threads := [thread for thread in before.new_threads() if _is_checked(thread)]:
        if time.monotonic() >= deadline:
            pytest.fail("\n".join(map(_describe, threads)), pytrace=False)
        if threads[0].is_alive():  # a thread that is still starting cannot be joined
            threads[0].join(COLLECT_AFTER_SECONDS)
            if threads[0].is_alive():
                gc.collect()  # some threads exit only when their owner is collected


def _describe(thread: threading.Thread) -> str:
    frame = sys._current_frames().get(thread.ident or 0)
    return f"the test leaked the thread {thread.name!r}\n" + "".join(traceback.format_stack(frame) if frame else ())
