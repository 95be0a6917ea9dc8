"""A pytest plugin that marks the tests on the shared Ray as `cluster`, and schedules all tests on Ray."""

import pytest


def uses_shared_ray(item: pytest.Item) -> bool:
    return "ray_cluster" in getattr(item, "fixturenames", ())


def pytest_itemcollected(item: pytest.Item) -> None:
    """Under `--dist loadgroup`, one process gets all tests with their own Ray, because two would starve each other."""
    if uses_shared_ray(item):
        item.add_marker("cluster")
    if item.config.getoption("loadgroup", default=False):
        group = item.path.relative_to(item.config.rootpath).as_posix() if uses_shared_ray(item) else "own-ray"
        item.add_marker(pytest.mark.xdist_group(group))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """The shared Ray lives until the session ends, and must not run beside a test's own."""
    items.sort(key=uses_shared_ray)
