import pytest

from rayraft.testing import Sandbox
from rayraft.testing.plugin import rayraft_sandbox  # noqa: F401


@pytest.fixture
def sandbox(request: pytest.FixtureRequest) -> Sandbox:
    return request.getfixturevalue("rayraft_sandbox")
