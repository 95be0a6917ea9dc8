"""The replicated object of an archive chaos run."""

from rayraft.machine.api.context import new_token
from rayraft.machine.api.decorators import command, query


class Ledger:
    """One list of all writes, so a restored state shows exactly which prefix of the log survived."""

    def __init__(self) -> None:
        self._lines: list[tuple[str, int, int]] = []
        self._ballast: dict[int, bytes] = {}

    @command
    def append(self, writer: str, sequence: int) -> tuple[int, int]:
        """Add a line, and return its position and its fencing token."""
        self._lines.append((writer, sequence, token := new_token()))
        return len(self._lines) - 1, token

    @command
    def issue_token(self) -> int:
        return new_token()

    @command
    def set_ballast(self, slot: int, data: bytes) -> None:
        """Store data whose only purpose is to make snapshots large."""
        self._ballast[slot] = data

    @query
    def lines(self) -> list[tuple[str, int, int]]:
        return list(self._lines)
