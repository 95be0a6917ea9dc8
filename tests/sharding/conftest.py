"""Fixtures for the tests that drive the state machines of shards directly."""

from __future__ import annotations

import pytest

from rayraft.machine.apply_context import APPLY_CONTEXT
from rayraft.machine.requests import LATEST_RULES


@pytest.fixture(autouse=True)
def _latest_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a replica, commands would run as if from an earlier release's log."""
    monkeypatch.setattr(APPLY_CONTEXT, "rules", LATEST_RULES)
