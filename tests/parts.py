"""Options that run a part of the selected tests: `--part`, `--share`, and `--until` for a job with a time limit."""

from __future__ import annotations

import argparse
import random
import re
import time
from collections.abc import Sequence

import pytest

SHARES = 24  # few enough tests in each share that the time limit is rarely reached
SHARE_SECONDS = 600
VERY_SLOW_SECONDS = 1200  # a `very_slow` test starts only if the job has this much time left
DEADLINE = pytest.StashKey[float]()


def parse_part(text: str) -> tuple[int, int]:
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise argparse.ArgumentTypeError(f"expected K/N with K from 1 to N, such as 2/8, but got {text!r}")
    return int(found[1]), int(found[2])


def select_part(items: Sequence[pytest.Item], part: int, parts: int) -> list[pytest.Item]:
    """Deal the tests out in turn, so that the expensive tests of one file land in different parts."""
    return list(items[part - 1 :: parts])


def select_share(items: Sequence[pytest.Item], number: int) -> list[pytest.Item]:
    """Return a share. Its files are ordered by ``number``, so the time limit does not always cut off the same tests."""
    share = select_part(items, number % SHARES + 1, SHARES)
    return sorted(share, key=lambda item: random.Random(f"{number} {item.nodeid.partition('::')[0]}").random())


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", type=parse_part, metavar="K/N", help="Run the Kth of N parts of the selected tests.")
    parser.addoption("--until", type=float, metavar="UNIX_TIME", help="Start no test after this time.")
    parser.addoption(
        "--share",
        type=int,
        metavar="NUMBER",
        help=f"Run share NUMBER modulo {SHARES} of the selected tests, and start none after {SHARE_SECONDS} s.",
    )


@pytest.hookimpl(trylast=True)  # after -m and -k
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    selected = list(items)
    if (part := config.getoption("--part")) is not None:
        selected = select_part(selected, *part)
    if (number := config.getoption("--share")) is not None:
        selected = select_share(selected, number)
        config.stash[DEADLINE] = time.monotonic() + SHARE_SECONDS
    if deselected := set(items).difference(selected):
        config.hook.pytest_deselected(items=[item for item in items if item in deselected])
    items[:] = selected


@pytest.hookimpl(tryfirst=True)  # before the fixtures
def pytest_runtest_setup(item: pytest.Item) -> None:
    if time.monotonic() >= item.config.stash.get(DEADLINE, float("inf")):
        pytest.skip(f"the share has used its {SHARE_SECONDS} s: {item.nodeid}")
    reserve = VERY_SLOW_SECONDS if item.get_closest_marker("very_slow") else 0
    if (until := item.config.getoption("--until")) is not None and time.time() + reserve >= until:
        pytest.skip(f"the job has run out of time: {item.nodeid}")
