"""Fixtures for the tests that drive the state machines of shards directly."""

import pytest


@pytest.fixture(autouse=True)
def _latest_rules(latest_rules: None) -> None:
    pass
