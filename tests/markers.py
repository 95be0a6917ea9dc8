"""A pytest plugin that marks the tests on the shared Ray as `cluster`, and runs them last."""

import pytest


def uses_shared_ray(item: pytest.Item) -> bool:
    return "ray_cluster" in getattr(item, "fixturenames", ())


def pytest_itemcollected(item: pytest.Item) -> None:
    if uses_shared_ray(item):
        item.add_marker("cluster")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """The shared Ray lives until the session ends, and must not run beside a test's own."""
    items.sort(key=uses_shared_ray)
