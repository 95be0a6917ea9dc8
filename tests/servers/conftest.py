from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from rayraft.testing import Sandbox
from tests.gateway.support import TOKEN, Served
from tests.servers.support import Deployment, Outages


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    with Sandbox() as sandbox, closing(Served(sandbox, tmp_path_factory.mktemp("gateway"))) as made:
        node = sandbox._groups["kv"].node
        node.submit = Outages(node.submit)
        made.restart(allows_plain=True)
        yield made


@pytest.fixture
def deployment(request: pytest.FixtureRequest, served: Served, tmp_path: Path) -> Deployment:
    """The parameter is "plain" or "tls".

    A socket that two processes share mixes up replies without TLS, and breaks the connection with it.
    """
    environment = {"KV_URL": f"rayraft://127.0.0.1:{served.gateway.port}/kv", "RAYRAFT_TOKEN": TOKEN}
    if request.param == "tls":
        environment["RAYRAFT_CA_FILE"] = str(served.files.ca)
    return Deployment(served.kv, tmp_path, environment)
