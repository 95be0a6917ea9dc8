"""Select tests with `--suite` and `--part`, and reject unexpected skips with `--strict-skips`.

A test's markers put it in exactly one suite. CONTRIBUTING.md lists the suites that each command runs.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Collection, Generator, Sequence
from typing import Any

import pytest

from tests.docs.pages import ROOT

SUITES = "fast", "smoke", "long", "cluster", "extended"
GUARANTEE_TESTS = frozenset(re.findall(r"`(tests/[\w/]+\.py::test_\w+)`", (ROOT / "docs/guarantees.md").read_text()))
# What CI cannot install: patterns for the reasons of skips.
ALLOWED_SKIPS = (
    r"Python 3\.\d+ is not installed",
    r"set (KUBERAY_CRDS|RAYRAFT_SCENARIOS|RAYRAFT_HISTORIES)",
    r"Linux 6\.\d+|transparent_hugepage|netem is not available",
)


def suite_of(test_id: str, markers: Collection[str]) -> str:
    is_required = "ci" in markers or test_id.partition("[")[0] in GUARANTEE_TESTS
    if "smoke" in markers:
        return "smoke"
    if "cluster" in markers:
        return "extended" if ("long" in markers or "slow" in markers) and not is_required else "cluster"
    if "slow" in markers:
        return "long" if is_required else "extended"
    return "long" if "long" in markers else "fast"


def parse_part(text: str) -> tuple[int, int]:
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise argparse.ArgumentTypeError(f"expected K/N with K from 1 to N, such as 2/8, but got {text!r}")
    return int(found[1]), int(found[2])


def select_part(items: Sequence[pytest.Item], part: int, parts: int) -> list[pytest.Item]:
    """Deal the tests out in turn, so that the expensive tests of one file land in different parts."""
    return list(items[part - 1 :: parts])


def uses_shared_ray(item: pytest.Item) -> bool:
    return "ray_cluster" in getattr(item, "fixturenames", ())


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", action="append", choices=SUITES, help="Run only this suite. May be repeated.")
    parser.addoption("--part", type=parse_part, metavar="K/N", help="Run the Kth of N parts of the selected tests.")
    parser.addoption("--strict-skips", action="store_true", help="Fail a skip that is not in ALLOWED_SKIPS.")


def pytest_itemcollected(item: pytest.Item) -> None:
    if uses_shared_ray(item):
        item.add_marker("cluster")


@pytest.hookimpl(trylast=True)  # after -m and -k
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    suites = {item: suite_of(item.nodeid, {marker.name for marker in item.iter_markers()}) for item in items}
    selected = [item for item in items if suites[item] in (config.getoption("--suite") or SUITES)]
    if (part := config.getoption("--part")) is not None:
        selected = select_part(sorted(selected, key=suites.__getitem__), *part)  # an equal share of each suite
    if deselected := set(items).difference(selected):
        config.hook.pytest_deselected(items=[item for item in items if item in deselected])
    # The shared Ray starts last, so that it never runs beside a test's own.
    items[:] = sorted((item for item in items if item not in deselected), key=uses_shared_ray)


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
            report.longrepr = f"{reason}. Install what is missing, or extend ALLOWED_SKIPS in tests/suites.py"
    return report
