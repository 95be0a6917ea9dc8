"""A pytest plugin for a Python for which Ray and rocksdict have no build.

A test or a file that fails after it has tried to import one of them is skipped. It does not matter where the error
ends up, such as in the result of a CLI command.
"""

import sys
from collections.abc import Generator
from typing import Any

import pytest

PACKAGES = ("ray", "rocksdict", "psutil")  # Ray brings its own psutil
_attempts: list[str] = []  # since the current test or collection began


class ImportRecorder:
    """The last finder, which is only asked for the modules that no other one has found."""

    @staticmethod
    def find_spec(name: str, *_: object) -> None:
        if name in PACKAGES:
            _attempts.append(name)


def pytest_configure() -> None:
    sys.meta_path.append(ImportRecorder)


def pytest_runtest_logstart() -> None:
    _attempts.clear()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, Any]:
    return _excused(item, (yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Any, Any]:
    _attempts.clear()
    return _excused(collector, (yield))


def _excused(node: pytest.Item | pytest.Collector, report: Any) -> Any:
    if report.failed and _attempts:
        report.outcome = "skipped"
        report.longrepr = str(node.path), 0, f"Skipped: this Python has no {_attempts[0]}"
    return report
