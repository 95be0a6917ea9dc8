"""`--overlap`: two workers run the cluster tests, which often wait, while the others keep the cores busy.

It relies on `--dist worksteal`, which gives each worker an equal, contiguous slice of the tests. A worker that runs out
takes over the end of another's slice. So tests at the front of a slice stay on their worker and share its Ray cluster.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

import pytest

RAY_WORKERS = 2


def is_cluster_test(item: pytest.Item) -> bool:
    return item.get_closest_marker("cluster") is not None


def overlapped(items: Sequence[pytest.Item], workers: int) -> list[pytest.Item]:
    """Deal the files of cluster tests to the front of the first slices, and fill all slices with the other tests."""
    others = [item for item in items if not is_cluster_test(item)]
    slices: list[list[pytest.Item]] = [[] for _ in range(workers)]
    for number, (_, tests) in enumerate(groupby(filter(is_cluster_test, items), lambda item: item.path)):
        slices[number % min(RAY_WORKERS, workers)] += tests
    ordered: list[pytest.Item] = []
    for number, front in enumerate(slices):
        room = max(0, (len(items) - len(ordered)) // (workers - number) - len(front))
        ordered += front + others[:room]
        del others[:room]
    return ordered + others


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--overlap", action="store_true", help="With --dist worksteal: start with the cluster tests.")


@pytest.hookimpl(trylast=True)  # after -m and -k
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("--overlap"):
        items[:] = overlapped(items, getattr(config, "workerinput", {}).get("workercount", 1))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    """After a worker's last cluster test, tear down all fixtures, so that no idle Ray cluster is left running."""
    if item.config.getoption("--overlap") and nextitem and is_cluster_test(item) and not is_cluster_test(nextitem):
        return item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
    return None
