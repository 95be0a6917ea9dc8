"""Applying entries to one node's state, with care if an entry has ended the process or was repaired."""

from __future__ import annotations

import enum
from typing import BinaryIO

from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.requests import RequestKey
from rayraft.raft.log import RaftLog
from rayraft.raft.repairs import Repair, decode_repair
from rayraft.raft.types import Entry, EntryKind
from rayraft.replica.status import Stuck
from rayraft.replica.stepwise import apply_call_by_call, call_at, format_call, upgrade
from rayraft.storage.deaths import Deaths

MAX_DEATHS = 3  # of processes at one entry; after the second the fatal call is known


class Halted(enum.Enum):
    """Why a node has no state from which it could answer. It goes on to store the log and to vote."""

    DIVERGED = "its state differs from that of the majority"
    STUCK = "the next entry ends its process"  # the state is right, and goes on when that has changed
    OVERRULED = "it has applied a command that an operator has skipped"
    BEHIND = "its new state is not as new as the log yet"


class Applying:
    """The step from the log to the object.

    1. An entry at which the process has ended `MAX_DEATHS` times is not applied again until something has changed: it
       was repaired, an operator wants it tried again, or a later state has come from another node.
    2. An entry is applied as all its repairs in the log say; the core holds it back until these are committed.
    3. A node that comes to a repair, but has applied the repaired entry without it, has a wrong state.
    4. After `apply` has returned `Halted` nothing is applied before `restore` or `resume`.
    """

    def __init__(self, log: RaftLog, machine: ReplicatedMachine, deaths: Deaths) -> None:
        self._log = log
        self._machine = machine
        self._deaths = deaths
        self._suspect = deaths.suspect
        self._honoured: set[Repair] = set()  # since the state was restored
        self.stuck: Stuck | None = None

    def restore(self, state: BinaryIO, index: int) -> None:
        """Replace the state by that of a snapshot of ``index``."""
        self._machine.restore(state)
        self._honoured.clear()
        self.stuck = None
        if 0 < self._suspect <= index:
            self._acquit()

    def apply(self, entry: Entry) -> list[tuple[RequestKey, bytes]] | Halted:
        """Apply the next entry; return the replies to its requests, or why it was not applied."""
        index, notes = entry.index, self._deaths.notes
        notes.applying = index
        replies: list[tuple[RequestKey, bytes]] | Halted
        try:
            if index != self._suspect and index < self._log.repairs.first:
                replies = self._machine.apply(entry)
            else:
                replies = self._apply_with_care(entry)
        except Exception:  # the entry has not ended the process: this does not count as a death
            self._deaths.note_refused()
            raise
        if isinstance(replies, Halted):
            self._deaths.note_refused()
        else:
            notes.applied = index
        return replies

    def _apply_with_care(self, entry: Entry) -> list[tuple[RequestKey, bytes]] | Halted:
        if entry.kind is EntryKind.REPAIR and entry.data:
            if decode_repair(entry.data) not in self._honoured:
                return Halted.OVERRULED
            return self._machine.apply(entry)
        repairs = self.repairs_of(entry.index)
        if entry.kind is not EntryKind.COMMAND or not entry.data or not (repairs or entry.index == self._suspect):
            return self._machine.apply(entry)
        if entry.index == self._suspect:
            self._deaths.repaired(len(repairs))
            if self._deaths.count >= MAX_DEATHS:
                self.stuck = self._why_stuck(entry)
                return Halted.STUCK
        for repair in repairs:
            if repair.upgrade:
                upgrade(self._machine.machine, repair.upgrade)
        skipped = {repair.skipped for repair in repairs if repair.skipped is not None}
        replies = apply_call_by_call(self._machine, entry, skipped, self._deaths.begin_call)
        self._deaths.end_calls()
        self._honoured.update(repairs)
        if entry.index == self._suspect:
            self._acquit()
        return replies

    def repairs_of(self, index: int) -> list[Repair]:
        """Return the repairs of the entry at ``index``, each once: an operator may have repeated an order."""
        places = self._log.repairs.of(index, self._log.commit)
        return list(dict.fromkeys(decode_repair(self._log.entries(at, 0, at + 1)[0].data) for at in places))

    def _why_stuck(self, entry: Entry) -> Stuck:
        place = self._deaths.place
        command = "a command (which one is not known)" if place is None else format_call(call_at(entry, place))
        return Stuck(entry.index, place, command, self._deaths.count, self._deaths.reached)

    def _acquit(self) -> None:
        self._deaths.acquit()
        self._suspect = 0

    # --- going on -----------------------------------------------------------------------------------------------------

    @property
    def may_go_on(self) -> bool:
        """Return whether there is a new reason to apply the entry at which this node is stuck."""
        if self.stuck is None:
            return False
        index, commit = self.stuck.index, self._log.commit
        if self._log.repairs.commit_for(commit, commit) < index:  # one is not committed yet
            return False
        return self._deaths.count < MAX_DEATHS or self._deaths.is_news(len(self.repairs_of(index)))

    def resume(self) -> None:
        self.stuck = None

    def close(self) -> None:
        self._deaths.close()

    def try_again(self, index: int) -> bool:
        """Allow the entry at ``index`` to be applied again, for an operator; return whether this node was stuck."""
        if self.stuck is None or self.stuck.index != index:
            return False
        self._deaths.forgive()
        return True

    @property
    def settled(self) -> bool:
        """Return whether the state may be saved.

        It may not between a repaired entry and its repair: a node that started from there would not know that it has
        applied the entry as the repair says.
        """
        if not self._honoured:
            return True
        return self._log.applied >= self._log.repairs.last_of(max(repair.index for repair in self._honoured))
