"""Find the command that caused replicas to diverge."""

import sys
import threading
from collections.abc import Callable

from rayraft.machine.checks.determinism import Evidence, find_first_divergence
from rayraft.ray.spec import NodeSpec
from rayraft.replica.faults.divergence import Divergence

DIVERGENCE_NOT_REPRODUCED_MESSAGE = (
    "replaying the commands since the last verified state twice gave the same state, so none of them caused the "
    "divergence, unless a command reads a file, the network or a global variable. Check whether other code modifies "
    "the object, whether the machine has faulty memory, and whether every node can import the modules of all "
    "arguments and has enough memory for every command"
)
CHANGED_INPUT_MESSAGE = "two more replays agree, so look for a file, a variable or a package that has changed"


def search_for_cause(
    spec: NodeSpec, divergence: Divergence, evidence: Evidence, on_result: Callable[[str], None]
) -> None:
    """Start the search in child processes. ``on_result`` is called with a description, on another thread."""

    def report(text: str) -> None:
        print(f"rayraft: node {spec.node_id} of {spec.group!r}: {text}", file=sys.stderr, flush=True)

    def search() -> None:
        try:
            difference = find_first_divergence(spec.machine, evidence)
            hint = CHANGED_INPUT_MESSAGE if divergence.in_replay else DIVERGENCE_NOT_REPRODUCED_MESSAGE
            cause = str(difference) if difference is not None else hint
        except Exception as error:  # the divergence is still reported, without the command
            cause = f"the search for the command did not finish: {error}"
        report(cause)
        on_result(cause)

    report(str(divergence))
    threading.Thread(target=search, name="rayraft-culprit", daemon=True).start()
