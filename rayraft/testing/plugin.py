"""The pytest fixture. Enable it with ``pytest_plugins = ["rayraft.testing.plugin"]`` in ``conftest.py``.

It is not registered as an entry point, because pytest would then import rayraft on every run and rewrite the
assertions in all of its modules.
"""

from collections.abc import Iterator

import pytest

from rayraft.testing.sandbox import Sandbox


@pytest.fixture
def rayraft_sandbox(monkeypatch: pytest.MonkeyPatch) -> Iterator[Sandbox]:
    """A `rayraft.testing.Sandbox` that is closed after the test."""
    # Depending on ``monkeypatch`` keeps the test's patches in place while the logs are replayed.
    with Sandbox() as sandbox:
        yield sandbox
