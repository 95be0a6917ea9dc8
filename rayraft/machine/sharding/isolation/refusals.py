"""The commands that were refused halfway, so that a replay of the log can refuse them before they start."""

from collections.abc import Callable
from typing import NamedTuple

from rayraft.errors import BadCall
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.pickling.state import RollbackFailed

type Position = tuple[int, int]  # a log index, and a number among the checked commands of that entry


class Refusal(NamedTuple):
    message: str
    draw_count: int  # see `ApplyContext`; the random values of the entry's later commands depend on it


class StrayCommand(RollbackFailed):
    """A command was refused after it had started, so the state must be rebuilt from the log (`replica.reverting`)."""

    def __init__(self, method: str) -> None:
        super().__init__(f"{method} was refused halfway")
        self.method = method


class Refusals:
    """What one process has found out. It is not part of the state, because any replay finds out the same."""

    def __init__(self) -> None:
        self.known: dict[Position, Refusal] = {}
        self.position: Position = (0, 0)  # of the latest command
        # Given a method's name and a function that runs the command, returns its refusal if it can foresee one.
        self.predict: Callable[[str, Callable[[], object]], Refusal | None] | None = None

    def begin_command(self, method: str, run: Callable[[], object]) -> None:
        """Raise BadCall if the next command is known to be refused."""
        index, number = self.position
        self.position = APPLY_CONTEXT.index, number + 1 if index == APPLY_CONTEXT.index else 0
        refusal = self.known.get(self.position)
        if refusal is None and self.predict is not None:
            refusal = self.predict(method, run)
        if refusal is not None:
            self.known[self.position] = refusal
            APPLY_CONTEXT.draw_count = refusal.draw_count
            raise BadCall(refusal.message)

    def record(self, message: str) -> None:
        """Remember that the running command is refused."""
        self.known[self.position] = Refusal(message, APPLY_CONTEXT.draw_count)

    def rewind(self) -> None:
        """Prepare for an entry to be applied again."""
        self.position = (0, 0)

    def forget_up_to(self, index: int) -> None:
        """Drop the refusals that a snapshot at ``index`` covers."""
        if self.known and next(iter(self.known))[0] <= index:
            self.known = {position: refusal for position, refusal in self.known.items() if position[0] > index}
