"""The engine's own functions that it recognizes in stack frames.

Each function registers itself where it is defined. So the names follow a rename or a move, and the code that reads
frames does not import the higher modules that define them. The decorators return the function itself, and add no frame.
"""

from collections.abc import Callable
from typing import Any, Final

ENTRY_POINTS: Final[set[str]] = set()  # function names; see `entry_point`
STEP_WAITS: Final[set[tuple[str, str]]] = set()  # module and function names; see `step_wait`
# A task that is suspended in one of these modules waits for something that a replay reproduces.
REPLAYED_WAIT_MODULES: Final[set[str]] = {"asyncio.locks", "asyncio.queues"}


def entry_point[Function: Callable[..., Any]](function: Function) -> Function:
    """Mark the function that calls a workflow or a step. A walk up the stack ends at its frame.

    Histories store checksums of the frames inside it, so marking a different function changes their keys.
    """
    ENTRY_POINTS.add(function.__name__)
    return function


def step_wait[Function: Callable[..., Any]](function: Function) -> Function:
    """Mark the coroutine in which a task waits for a step's outcome. All waits in its module count as replayed."""
    STEP_WAITS.add((function.__module__, function.__name__))
    REPLAYED_WAIT_MODULES.add(function.__module__)
    return function
