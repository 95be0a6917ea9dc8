"""Fixtures for a real S3 server on loopback. `conftest.py` makes them available to all tests."""

import os
from collections.abc import Iterator

import pytest

from rayraft.lab.s3_server import NOT_INSTALLED, S3Server, find_weed


def use_environment(monkeypatch: pytest.MonkeyPatch, variables: dict[str, str]) -> None:
    """Replace all cloud settings in the environment, so that a test cannot reach a real account."""
    for name in [name for name in os.environ if name.startswith(("AWS_", "AZURE_", "GOOGLE_"))]:
        monkeypatch.delenv(name)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


@pytest.fixture(scope="session")
def s3_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    pytest.importorskip("obstore")
    if find_weed() is None:
        pytest.skip(NOT_INSTALLED)
    with S3Server(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture
def s3(s3_server: S3Server, monkeypatch: pytest.MonkeyPatch) -> S3Server:
    """Return the running server, with its variables set in this process. Tests share it, so use a unique prefix.

    Workers of a Ray cluster that is already running do not inherit the variables: pass them `s3.env`.
    """
    s3_server.start()  # an earlier test may have stopped it
    use_environment(monkeypatch, s3_server.env)
    return s3_server
