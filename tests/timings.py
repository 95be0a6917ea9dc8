"""A pytest plugin that records the time of every test, to show where a run's budget goes."""

from pathlib import Path

import pytest


class Recorder:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._seconds: dict[str, float] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Include setup and teardown. A shared fixture counts for the first test that uses it."""
        if not isinstance(report, pytest.SubtestReport):  # its time is part of its test's
            self._seconds[report.nodeid] = self._seconds.get(report.nodeid, 0.0) + report.duration

    def pytest_runtest_logfinish(self, nodeid: str) -> None:
        with self._path.open("a", encoding="utf-8") as file:
            file.write(f"{self._seconds.pop(nodeid):.3f}\t{nodeid}\n")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--timings", type=Path, metavar="FILE", help="Append each test's seconds and ID to FILE.")


def pytest_configure(config: pytest.Config) -> None:
    is_xdist_worker = hasattr(config, "workerinput")  # its reports reach the main process
    if (path := config.getoption("--timings")) and not is_xdist_worker:
        config.pluginmanager.register(Recorder(path.absolute()))
