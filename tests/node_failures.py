"""A pytest plugin that keeps a node's threads from ending the test process, and fails the test instead.

A node whose loop fails exits its process. So does a Ray that a background thread has started by calling Ray's API.
Neither leaves a traceback. The replacements last for the whole session, because a thread may outlive its test.
"""

import functools
import threading
import traceback
from collections.abc import Generator
from queue import SimpleQueue
from typing import Any

import pytest
import ray

from rayraft.ray.process import loop
from rayraft.ray.process.loop import RaftLoop

USES_RAY = pytest.StashKey[bool]()  # whether a cluster test has run in this process
_unexpected: list[tuple[Exception, str]] = []  # each failure that no test has claimed, and who had it
_exited: SimpleQueue[Exception] = SimpleQueue()  # the failures of this test after which a node would have exited


def expect_exit(timeout: float) -> Exception:
    """Wait until a failed node would have exited, and return its failure, which then does not fail the test."""
    error = _exited.get(timeout=timeout)
    _unexpected.remove(next(each for each in _unexpected if each[0] is error))
    return error


def pytest_configure(config: pytest.Config) -> None:
    fail_and_exit = RaftLoop._fail_and_exit
    init = ray.init

    def record_failure(self: RaftLoop, error: Exception) -> None:
        _unexpected.append((error, f"the loop of node {self._node}"))  # first, before the test can see the node stop
        fail_and_exit(self, error)

    def record_exit(self: RaftLoop) -> None:
        _exited.put(self._stop_reason)

    @functools.wraps(init)
    def refuse_automatic_start(*args: Any, **kwargs: Any) -> Any:
        thread = threading.current_thread()
        if args or kwargs or thread is threading.main_thread():
            return init(*args, **kwargs)
        error = RuntimeError("it called Ray while none was running:\n" + "".join(traceback.format_stack()))
        if not config.stash.get(USES_RAY, False):  # the threads of a client may outlive the Ray that its test stops
            _unexpected.append((error, f"the thread {thread.name!r}"))
        raise error

    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    patch.setattr(RaftLoop, "_fail_and_exit", record_failure)
    patch.setattr(RaftLoop, "_exit_process", record_exit)  # not `os._exit`, which a node's forked children need
    patch.setattr(loop, "EXIT_AFTER_FAILURE_SECONDS", 0.0)
    patch.setattr(ray, "init", refuse_automatic_start)
    config.addinivalue_line("filterwarnings", "error:Exception in thread rayraft-(node|standby)")


def _fail_if_any() -> None:
    while not _exited.empty():
        _exited.get()
    reasons = []
    while _unexpected:
        error, who = _unexpected.pop(0)
        reasons.append(f"{who} failed:\n{''.join(traceback.format_exception(error))}")
    if reasons:
        pytest.fail("\n".join(reasons), pytrace=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    if item.get_closest_marker("cluster"):
        item.config.stash[USES_RAY] = True
    try:
        yield
    finally:
        _fail_if_any()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Generator[None]:
    try:
        yield
    finally:
        _fail_if_any()
