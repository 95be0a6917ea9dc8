"""Functions that both the writer and the readers of the samples use."""

import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import rayraft

HERE = Path(__file__).parent
PROGRAMS = HERE / "programs"  # classes that users have written; stored groups name them
# Fields of `Settings` that are newer than the first samples.
LATER_SETTINGS = ", links=True, link_ports=None, idle_heartbeat_interval=2.0, max_replay_time=1.0, follow_workload=True"
LATER_SETTINGS += ", replay_check='strict'"


def commit() -> str:
    """Return the commit of the code that is imported as rayraft."""
    folder = Path(rayraft.__file__).parent
    changed = subprocess.check_output(["git", "status", "--porcelain", "."], cwd=folder, text=True)
    assert not changed, (
        f"commit first what was changed in {folder}: samples bear the name of the commit that wrote them"
    )
    return subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=folder, text=True).strip()


def shown(value: Any) -> str:
    """Describe a value in words that are the same in every process and every version."""
    return re.sub(r" at 0x[0-9a-f]+", "", repr(value)).replace(LATER_SETTINGS, "")


def outcome_of(call: Callable[[], Any]) -> str:
    """Return what a call returns or raises."""
    try:
        return shown(call())
    except Exception as error:
        return f"raised {type(error).__qualname__}{error.args!r}"


def without_words(outcome: str) -> str:
    """Remove the message of an error that is not the user's: only its kind is promised."""
    return re.sub(r"^raised (\w+).*", r"raised \1", outcome, flags=re.DOTALL)


def keys_of(value: Any) -> Any:
    """Return what a program can look up in this JSON: the names, and for a list those of its first item."""
    if isinstance(value, dict):
        return {key: keys_of(item) for key, item in value.items()}
    return keys_of(value[0]) if isinstance(value, list) and value else None
