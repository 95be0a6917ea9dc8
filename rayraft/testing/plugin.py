"""The pytest fixture. Enable it with ``pytest_plugins = ["rayraft.testing.plugin"]`` in ``conftest.py``.

It is not an entry point: pytest would import Ray in every run, and rewrite the assertions of all of rayraft's modules.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from rayraft.testing.sandbox import Sandbox


@pytest.fixture
def rayraft_sandbox(monkeypatch: pytest.MonkeyPatch) -> Iterator[Sandbox]:
    """A `rayraft.testing.Sandbox`, which is closed after the test."""
    # It depends on ``monkeypatch`` so that the test's patches are still in place when the logs are replayed.
    with Sandbox() as sandbox:
        yield sandbox
