"""Emulated machines need root and the network tools."""

from __future__ import annotations

import pytest

from tests.emulated.support import need_machines


@pytest.fixture(autouse=True)
def _needs_machines() -> None:
    need_machines()
