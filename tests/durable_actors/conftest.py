from collections.abc import Iterator

import pytest

from rayraft.durable_actors import loading
from rayraft.testing import Sandbox
from tests.durable_actors.support import FakeRay


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeRay]:
    with Sandbox() as sandbox:
        yield FakeRay(sandbox, monkeypatch)
        for keeper in loading.keepers.values():  # in an actor, these threads end with the process
            keeper._saver._committer.shutdown()
            keeper._saver._confirmer.shutdown()
            if keeper._background is not None:
                keeper._background.stop()
