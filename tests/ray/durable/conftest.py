from __future__ import annotations

from collections.abc import Iterator

import pytest

from rayraft.testing import Sandbox
from tests.ray.durable.support import FakeRay


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeRay]:
    with Sandbox() as sandbox:
        yield FakeRay(sandbox, monkeypatch)
