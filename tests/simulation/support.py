"""The search for a seed whose run fails."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import pytest

from rayraft.lab.simulation import SimulationFailed


def first_failure(simulate: Callable[..., Any], seeds: Iterable[int], **options: Any) -> SimulationFailed:
    """Return the failure of the first seed that has one. Fail the test if none has."""
    for seed in seeds:
        try:
            simulate(seed, **options)
        except SimulationFailed as failure:
            return failure
    pytest.fail(f"none of these seeds finds it: {seeds}")
