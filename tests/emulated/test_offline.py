"""Every Ray that the tests or the lab start gets the environment that keeps it away from cloud metadata addresses."""

import contextlib
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from rayraft.lab import local_ray
from rayraft.lab.chaos.testbed.machines import Machines
from rayraft.lab.offline import BOOTSTRAP_CONFIG

pytestmark = pytest.mark.long


def is_offline(environment: Mapping[str, str]) -> bool:
    usage = environment.get("RAY_USAGE_STATS_ENABLED"), environment.get("RAY_USAGE_STATS_REPORT_URL")
    return Path(environment["HOME"], BOOTSTRAP_CONFIG).is_file() and usage == ("0", "")


@pytest.fixture
def _empty_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("RAY_USAGE_STATS_ENABLED", "RAY_USAGE_STATS_REPORT_URL"):
        monkeypatch.delenv(name)
    yield
    assert not (tmp_path / BOOTSTRAP_CONFIG).exists(), "the user's home was changed"


def test_tests_run_in_an_offline_environment() -> None:
    assert is_offline(os.environ)


@pytest.mark.usefixtures("_empty_home")
def test_lab_tool_starts_its_ray_in_an_offline_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    starts: list[bool] = []

    def ray_session(_: str) -> contextlib.AbstractContextManager[None]:
        starts.append(is_offline(os.environ))
        return contextlib.nullcontext()

    monkeypatch.setattr(local_ray, "ray_session", ray_session)
    monkeypatch.setattr(local_ray, "starts_ray", lambda _: True)
    monkeypatch.setattr(local_ray, "own_ray_processes", list)
    with local_ray.lab_session("local"):
        assert starts == [True]


@pytest.mark.usefixtures("_empty_home")
def test_emulated_machines_have_an_offline_environment() -> None:
    with Machines(1, ray=None) as machines:
        variables = machines.run(1, ["env", "-0"]).split("\0")
        assert is_offline(dict(variable.split("=", 1) for variable in variables if variable))
