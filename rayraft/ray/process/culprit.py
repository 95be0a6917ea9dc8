"""Find the command that has made the states of nodes differ."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable

from rayraft.machine.determinism import Evidence, first_difference
from rayraft.ray.spec import NodeSpec

NOT_REPRODUCED = (
    "the commands since the last state that is known to be right were applied twice and gave the same state, so none "
    "of them caused the difference, unless it reads a file, the network or a global variable. Check whether other code "
    "changes the object, whether the memory of that machine is faulty, and whether every node has the modules of all "
    "arguments and enough memory for every command"
)


def find_culprit(spec: NodeSpec, divergence: str, evidence: Evidence, then: Callable[[str], None]) -> None:
    """Begin to search, in other processes. ``then`` gets the result in words, in another thread."""

    def say(text: str) -> None:
        print(f"rayraft: node {spec.node_id} of {spec.group!r}: {text}", file=sys.stderr, flush=True)

    def search() -> None:
        try:
            found = first_difference(spec.machine, evidence)
            culprit = str(found) if found is not None else NOT_REPRODUCED
        except Exception as error:  # then only the name of the command is missing
            culprit = f"the search for the command failed: {error}"
        say(culprit)
        then(culprit)

    say(divergence)
    threading.Thread(target=search, name="rayraft-culprit", daemon=True).start()
