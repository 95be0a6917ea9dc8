"""What nodes observe about commands reaches the calling process."""

from typing import Any

import pytest
import ray

import rayraft
from tests.support import until


class Frontier:
    def __init__(self) -> None:
        self.todo = {f"page-{number}" for number in range(1000)}

    @rayraft.command
    def take(self) -> list[str]:
        return [*map(set.pop, [self.todo] * 10)]

    @rayraft.command
    def dispatch(self) -> None:
        submit: Any = ray.remote(num_cpus=0)(lambda: None).remote
        submit()

    @rayraft.query
    def size(self) -> int:
        return len(self.todo)


def test_caller_is_warned_after_one_call_without_links(start_group: Any, caplog: pytest.LogCaptureFixture) -> None:
    frontier = start_group(Frontier, "observed", settings=rayraft.Settings(links=False))
    with pytest.raises(rayraft.BadCall, match="cannot submit Ray work"):
        frontier.dispatch()
    frontier.take()
    until(lambda: frontier.size() and "Frontier.take is not deterministic" in caplog.text)
    frontier.cluster.shutdown()
    assert caplog.text.count("Frontier.take is not deterministic") == 1
    assert "differs from what callers were told" not in caplog.text
