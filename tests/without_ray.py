"""A pytest plugin for a Python for which Ray and rocksdict have no build: it skips the tests that import either."""

from collections.abc import Generator
from typing import Any

import pytest

PACKAGES = ("ray", "rocksdict")


def missing_package(error: BaseException | None) -> str | None:
    """Return the package whose absence has caused ``error``, if it is one of `PACKAGES`."""
    while error is not None:
        if isinstance(error, ModuleNotFoundError) and error.name in PACKAGES:
            return error.name
        error = error.__cause__
    return None


class ModuleWithoutRay(pytest.Module):
    def collect(self) -> Any:
        try:
            return super().collect()
        except self.CollectError as error:
            skip_if_caused_by_missing_package(error)
            raise


def skip_if_caused_by_missing_package(error: BaseException) -> None:
    if package := missing_package(error):
        pytest.skip(f"{package} is not installed", allow_module_level=True)


def pytest_pycollect_makemodule(module_path: Any, parent: pytest.Collector) -> pytest.Module:
    return ModuleWithoutRay.from_parent(parent, path=module_path)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    try:
        yield
    except Exception as error:
        skip_if_caused_by_missing_package(error)
        raise


pytest_runtest_setup = pytest_runtest_call
