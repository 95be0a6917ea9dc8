"""Emulated machines need root and the network tools."""

import pytest

from tests.emulated.support import need_machines


@pytest.fixture(autouse=True)
def _needs_machines() -> None:
    need_machines()
