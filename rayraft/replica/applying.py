"""Applying entries to one node's state, with care if an entry has ended the process or was repaired."""

from __future__ import annotations

from collections.abc import Callable
from typing import BinaryIO, TypeAlias

from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.requests import RequestKey
from rayraft.raft.log import RaftLog
from rayraft.raft.repairs import Repair, decode_repair
from rayraft.raft.types import Entry, EntryKind
from rayraft.replica.divergence_check import StateCheck
from rayraft.replica.health import HaltReason, StateHealth
from rayraft.replica.status import RepairKey, Stuck, repair_key
from rayraft.replica.stepwise import apply_call_by_call, call_at, format_call, upgrade
from rayraft.storage.deaths import Deaths

Replies: TypeAlias = list[tuple[RequestKey, bytes]]

_DIGEST = EntryKind.DIGEST  # looking up a member of an enum class costs a call in Python 3.11
MAX_DEATHS = 3  # of processes at one entry; after the second the fatal call is known


class Applying:
    """The step from the log to the object.

    1. An entry at which the process has ended `MAX_DEATHS` times is not applied again until something has changed: it
       was repaired, an operator wants it tried again, or a later state has come from another node.
    2. An entry is applied as all its repairs in the log say; the core holds it back until these are committed.
    3. A node that comes to a repair, but has applied the repaired entry without it, has a wrong state.
    4. After an entry has halted the node, nothing is applied before `restore` or `try_resume`.
    """

    def __init__(
        self,
        log: RaftLog,
        machine: ReplicatedMachine,
        deaths: Deaths,
        health: StateHealth,
        state_check: StateCheck,
        halt: Callable[[HaltReason, int], None],
    ) -> None:
        self._log, self._machine, self._health = log, machine, health
        self._state_check, self._halt = state_check, halt
        self._deaths = deaths
        self._honoured: set[Repair] = set()  # since the state was restored

    def restore(self, state: BinaryIO, index: int) -> None:
        """Replace the state by that of a snapshot of ``index``."""
        self._machine.restore(state)
        self._honoured.clear()
        self._health.stuck = None
        if 0 < self._deaths.suspect <= index:
            self._deaths.acquit()

    def apply(self, entry: Entry) -> Replies:
        """Take in the next committed entry, also on a node that is halted; return the replies to its requests."""
        replies = self.execute(entry) if self._health.halted is None else []
        if entry.kind is _DIGEST:
            self._state_check.on_entry(entry)
        return replies

    def execute(self, entry: Entry) -> Replies:
        """Apply the next entry to the state, or halt the node if it must not be applied."""
        index, notes = entry.index, self._deaths.notes
        notes.applying = index
        try:
            usual = index != notes.suspect and index < self._log.repairs.first
            outcome = self._machine.apply(entry) if usual else self._apply_with_care(entry)
        except Exception:  # the entry has not ended the process: this does not count as a death
            self._deaths.note_refused()
            raise
        if isinstance(outcome, HaltReason):
            self._deaths.note_refused()
            self._halt(outcome, index)
            return []
        notes.applied = index
        return outcome

    def _apply_with_care(self, entry: Entry) -> Replies | HaltReason:
        if entry.kind is EntryKind.REPAIR and entry.data:
            if decode_repair(entry.data) not in self._honoured:
                return HaltReason.OVERRULED
            return self._machine.apply(entry)
        repairs, is_suspect = self.repairs_of(entry.index), entry.index == self._deaths.suspect
        if entry.kind is not EntryKind.COMMAND or not entry.data or not (repairs or is_suspect):
            return self._machine.apply(entry)
        if is_suspect:
            self._deaths.repaired(len(repairs))
            if self._deaths.count >= MAX_DEATHS:
                self._health.stuck = self._why_stuck(entry)
                return HaltReason.STUCK
        for repair in repairs:
            if repair.upgrade:
                upgrade(self._machine.machine, repair.upgrade)
        skipped = {repair.skipped for repair in repairs if repair.skipped is not None}
        replies = apply_call_by_call(self._machine, entry, skipped, self._deaths.begin_call)
        self._deaths.end_calls()
        self._honoured.update(repairs)
        if is_suspect:
            self._deaths.acquit()
        return replies

    def repairs_of(self, index: int) -> list[Repair]:
        """Return the repairs of the entry at ``index``, each once: an operator may have repeated an order."""
        indexes = self._log.repairs.of(index, self._log.commit)
        return list(dict.fromkeys(decode_repair(self._log.entries(at, 0, at + 1)[0].data) for at in indexes))

    @property
    def honoured(self) -> tuple[RepairKey, ...]:
        return tuple(map(repair_key, self._honoured))

    def _why_stuck(self, entry: Entry) -> Stuck:
        position = self._deaths.position
        command = "a command (which one is not known)" if position is None else format_call(call_at(entry, position))
        return Stuck(entry.index, position, command, self._deaths.count, self._deaths.reached)

    # --- going on -----------------------------------------------------------------------------------------------------

    def try_resume(self) -> bool:
        """Stop being stuck if there is a new reason to apply the entry; return whether there is one."""
        if self._health.stuck is None:
            return False
        index, commit = self._health.stuck.index, self._log.commit
        if self._log.repairs.commit_for(commit, commit) < index:  # one is not committed yet
            return False
        if self._deaths.count < MAX_DEATHS or self._deaths.is_news(len(self.repairs_of(index))):
            self._health.stuck = None
        return self._health.stuck is None

    def close(self) -> None:
        self._deaths.close()

    def try_again(self, index: int) -> bool:
        """Allow the entry at ``index`` to be applied again, for an operator; return whether this node was stuck."""
        if self._health.stuck is None or self._health.stuck.index != index:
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
