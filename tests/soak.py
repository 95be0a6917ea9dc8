"""A pytest plugin that lets `make soak` run the generated tests on fresh seeds until a time limit.

A test that generates its input asks the `seeds` fixture for a range. It normally gets a short, fixed one, so that its
outcome never depends on chance. With `--soak FIRST`, it gets a longer range that begins at FIRST, and other tests are
deselected. FIRST also chooses the order of the files, so that the time limit does not always cut off the same ones.
"""

import math
import random
import time
from dataclasses import dataclass

import pytest

_time_limit = math.inf  # in Unix time


@dataclass(frozen=True)
class Seeds:
    first: int | None  # None outside a soak

    def __call__(self, count: int, *, soak: int) -> range:
        """Return the first ``count`` seeds, or in a soak, that many fresh ones."""
        return range(count) if self.first is None else range(self.first, self.first + soak)

    def with_fixed(self, count: int, *, soak: int) -> list[int]:
        """Keep the first ``count`` seeds in a soak too, for a test that expects a rare event among its runs."""
        return sorted({*range(count), *self(count, soak=soak)})


def stop_at_time_limit() -> None:
    """Skip the rest of the test if the soak's time is up. A test that runs for minutes calls this between its seeds."""
    if time.time() >= _time_limit:
        pytest.skip("the soak has reached its time limit")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--soak", type=int, metavar="FIRST", help="Run only the generated tests, on seeds from FIRST.")
    parser.addoption("--soak-until", type=float, default=math.inf, metavar="TIME", help="Stop at this Unix time.")


def pytest_configure(config: pytest.Config) -> None:
    global _time_limit
    _time_limit = config.getoption("--soak-until")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    first = config.getoption("--soak")
    if first is None:
        return
    others = {item for item in items if "seeds" not in getattr(item, "fixturenames", ())}
    config.hook.pytest_deselected(items=[*others])
    items[:] = [item for item in items if item not in others]
    items.sort(key=lambda item: random.Random(f"{first} {item.location[0]}").random())


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    stop_at_time_limit()


@pytest.fixture(scope="session")
def seeds(pytestconfig: pytest.Config) -> Seeds:
    return Seeds(pytestconfig.getoption("--soak"))
