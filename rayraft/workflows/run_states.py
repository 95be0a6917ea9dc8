"""The display names of run states. The values in Python, in metrics and in JSON are frozen."""

from __future__ import annotations

from typing import Final

from rayraft.machine.coordination.runs import LEFT, RESTING

_LABELS: Final = {LEFT: "abandoned", RESTING: "suspended"}


def state_label(state: str) -> str:
    """Return the display name of a run state."""
    return _LABELS.get(state, state)


def state_value(name: str) -> str:
    """Return the value of a run state, given its value or its display name."""
    return next((state for state, label in _LABELS.items() if label == name), name)
