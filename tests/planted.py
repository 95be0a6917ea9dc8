"""Helpers for tests that plant a bug in the code and prove that a check finds it."""

from collections.abc import Callable
from typing import Any

import pytest

Plant = Callable[[pytest.MonkeyPatch], None]


def caught_by(check: Callable[..., None], *args: Any) -> None:
    """Assert that the check fails."""
    with pytest.raises((AssertionError, pytest.fail.Exception)):
        check(*args)
