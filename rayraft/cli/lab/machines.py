"""`rayraft bench --machines`: run the bench between machines that are simulated on this one."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Final

from rayraft.errors import BadConfiguration
from rayraft.lab.chaos.machines import Machines, RayOptions, why_not

OPTION: Final = "--machines"
CORES: Final = "--cores"


def run_on_machines(count: int, words: Sequence[str], cores: float = 0.0) -> int:
    """Run ``rayraft`` with the arguments ``words``, but for `OPTION`, on the first of ``count`` machines.

    With ``cores`` there is one machine more, the first, and only the others are limited to this part of a core each.
    Returns the exit code. Raises BadConfiguration where machines cannot be simulated.
    """
    if reason := why_not():
        raise BadConfiguration(f"{OPTION} simulates machines, which is not possible here: {reason}")
    with Machines(count + bool(cores), ray=RayOptions(cores=cores)) as bed:
        words = without_option(without_option(words, CORES))
        command = [sys.executable, "-m", "rayraft.cli", *words, "--address", bed.head]
        if not any(word.startswith("--data-dir") for word in words):
            command += ["--data-dir", str(bed.data)]  # each machine has a disk of its own there
        return bed.popen(1, command).wait()


def without_option(words: Sequence[str], option: str = OPTION) -> list[str]:
    """Return ``words`` without an option and its value."""
    kept, rest = list[str](), iter(words)
    for word in rest:
        if word == option:
            next(rest, None)
        elif not word.startswith(f"{option}="):
            kept.append(word)
    return kept
