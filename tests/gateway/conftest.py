from collections.abc import Iterator
from pathlib import Path

import pytest

from rayraft.client.process.shared_clients import shared_clients
from rayraft.gateway import connection, handles, keepalive
from rayraft.testing import Sandbox
from tests.gateway.support import Served


@pytest.fixture(autouse=True)
def new_client_process(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Forget earlier gateways, whose ports may be reused."""
    for name in ("RAYRAFT_TOKEN", "RAYRAFT_CA_FILE"):
        monkeypatch.delenv(name, raising=False)
    yield
    for key in [key for key in shared_clients() if key.gateway]:
        if client := shared_clients().pop(key).client:
            client.close()
    for registry in (handles._known_credentials, keepalive.keepalives()._groups):
        registry.clear()
    for key in [*connection._connections()]:
        if (left_open := connection._connections().pop(key, None)) is not None:
            left_open._step = lambda: 3600.0  # it must not dial a port that another test has by then


@pytest.fixture
def served(tmp_path: Path) -> Iterator[Served]:
    with Sandbox() as sandbox:
        made = Served(sandbox, tmp_path)
        yield made
        made.close()
