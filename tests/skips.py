"""A pytest plugin that fails unexpected skips under `--strict-skips`, so that no test drops out of CI unnoticed."""

import re
from collections.abc import Generator
from typing import Any

import pytest

# What CI cannot install: patterns for the reasons of skips.
ALLOWED_SKIPS = (
    r"Python 3\.\d+ is not installed",
    r"set (KUBERAY_CRDS|RAYRAFT_SCENARIOS|RAYRAFT_HISTORIES)",
    r"it needs the syntax of Python 3\.15",  # `make test-next` runs these tests
    r"this Python has no (ray|rocksdict|psutil)",  # and skips these
    r"Linux 6\.\d+|netem is not available",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--strict-skips", action="store_true", help="Fail a skip that is not in ALLOWED_SKIPS.")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, Any]:
    return _checked(item.config, (yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Any, Any]:
    return _checked(collector.config, (yield))


def _checked(config: pytest.Config, report: Any) -> Any:
    if report.skipped and not hasattr(report, "wasxfail") and config.getoption("--strict-skips"):
        _, _, reason = report.longrepr
        if not any(re.search(pattern, reason) for pattern in ALLOWED_SKIPS):
            report.outcome = "failed"
            report.longrepr = f"{reason}. Install what is missing, or extend ALLOWED_SKIPS in tests/skips.py"
    return report
