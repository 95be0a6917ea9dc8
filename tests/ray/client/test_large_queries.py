"""Large, slow and endless queries on a real node."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

import rayraft
from tests.client.support import as_another_caller
from tests.ray.client.support import Parts, check_large_and_slow_queries
from tests.support import HANG_TIMEOUT, until


class Spinner(Parts):
    @rayraft.query
    def spin(self, directory: str) -> str:
        """Never return in the first process that runs this."""
        is_first = not os.listdir(directory)
        Path(directory, str(os.getpid())).touch()
        while is_first:
            pass
        return "done"


@pytest.fixture(scope="module")
def store(start_shared: Callable[..., rayraft.Handle]) -> rayraft.Handle:
    return start_shared(Spinner, "spinner", nodes=1, timeout=HANG_TIMEOUT)


def test_large_and_slow_queries_leave_the_group_serving(store: rayraft.Handle, tmp_path: Path) -> None:
    check_large_and_slow_queries(store, tmp_path / "gate")


def test_endless_query_blocks_no_writes_and_its_process_is_killed(store: rayraft.Handle, tmp_path: Path) -> None:
    assert store.increment("writes") == 1
    endless = as_another_caller(store.spin.remote, str(tmp_path))
    [first] = until(lambda: os.listdir(tmp_path))
    assert store.increment("writes") == 2
    assert endless.result() == "done"
    until(lambda: not os.path.exists(f"/proc/{first}"))
    assert store.increment("writes") == 3
    assert len(os.listdir(tmp_path)) == 2
