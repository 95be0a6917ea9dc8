"""A pytest plugin that lets `make soak` run the generated tests on fresh seeds, and the tests that CI has no time for.

A test that generates its input asks the `seeds` fixture for a range. It normally gets a short, fixed one, so that its
outcome never depends on chance. With `--soak FIRST`, it gets a longer range that begins at FIRST.

A test with the `soak` marker runs only with `--soak`. That option deselects the tests that are of neither kind.
"""

from dataclasses import dataclass

import pytest


@dataclass(frozen=True)
class Seeds:
    first: int | None  # None outside a soak

    def __call__(self, count: int, *, soak: int) -> range:
        """Return the first ``count`` seeds, or in a soak, that many fresh ones."""
        return range(count) if self.first is None else range(self.first, self.first + soak)

    def with_fixed(self, count: int, *, soak: int) -> list[int]:
        """Keep the first ``count`` seeds in a soak too, for a test that expects a rare event among its runs."""
        return sorted({*range(count), *self(count, soak=soak)})


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--soak", type=int, metavar="FIRST", help="Run only the soak tests, and the generated ones on seeds from FIRST."
    )


def _is_selected(item: pytest.Item, in_soak: bool) -> bool:
    if item.get_closest_marker("soak"):
        return in_soak
    return not in_soak or "seeds" in getattr(item, "fixturenames", ())


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    in_soak = config.getoption("--soak") is not None
    others = {item for item in items if not _is_selected(item, in_soak)}
    config.hook.pytest_deselected(items=[*others])
    items[:] = [item for item in items if item not in others]


@pytest.fixture(scope="session")
def seeds(pytestconfig: pytest.Config) -> Seeds:
    return Seeds(pytestconfig.getoption("--soak"))
