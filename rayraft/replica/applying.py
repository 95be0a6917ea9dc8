"""Applying committed entries to the state, with special handling for poison and repaired entries."""

from __future__ import annotations

from collections.abc import Callable
from typing import BinaryIO, TypeAlias

from rayraft.machine.protocol import StateMachine
from rayraft.machine.requests import RequestKey
from rayraft.raft.log import RaftLog
from rayraft.raft.repairs import Repair, decode_repair
from rayraft.raft.types import Entry, EntryKind
from rayraft.replica.call_by_call import apply_call_by_call, encoded_call_at, format_call, upgrade_class
from rayraft.replica.divergence_check import DivergenceCheck
from rayraft.replica.health import HaltReason, StateHealth
from rayraft.replica.status import RepairKey, Stuck, repair_key
from rayraft.storage.crash_marker import CrashMarker

Replies: TypeAlias = list[tuple[RequestKey, bytes]]

_DIGEST_ENTRY_KIND = EntryKind.DIGEST  # an enum member lookup costs a function call in Python 3.11
MAX_CRASHES_PER_ENTRY = 3  # process crashes allowed per entry; the second one identifies the poison call


class EntryApplier:
    """Applies log entries to the replicated object.

    1. An entry that has crashed the process `MAX_CRASHES_PER_ENTRY` times is not applied again until it is repaired, an
       operator requests a retry, or a later state arrives from another node.
    2. An entry is applied as all its repairs in the log specify. The core holds it back until they are committed.
    3. If a node reaches a repair after applying its target without it, the node's state is incorrect.
    4. After an entry has halted the node, nothing is applied until `restore` or `try_resume`.
    """

    def __init__(
        self,
        log: RaftLog,
        machine: StateMachine,
        crash_marker: CrashMarker,
        health: StateHealth,
        state_check: DivergenceCheck,
        halt: Callable[[HaltReason, int], None],
    ) -> None:
        self._log, self._machine, self._health = log, machine, health
        self._divergence_check, self._halt = state_check, halt
        self._crash_marker = crash_marker
        self._applied_repairs: set[Repair] = set()  # repairs applied since the state was restored

    def restore(self, state: BinaryIO, index: int) -> None:
        """Replace the state with that of a snapshot at ``index``."""
        self._machine.restore(state)
        self._applied_repairs.clear()
        self._health.stuck = None
        if 0 < self._crash_marker.crashed_entry_index <= index:
            self._crash_marker.clear_crashed_entry()

    def apply(self, entry: Entry) -> Replies:
        """Process the next committed entry, even on a halted node. Return the replies to its requests."""
        replies = self.execute(entry) if self._health.halted is None else []
        if entry.kind is _DIGEST_ENTRY_KIND:
            self._divergence_check.on_digest_entry(entry)
        return replies

    def execute(self, entry: Entry) -> Replies:
        """Apply the next entry to the state, or halt the node if the entry must not be applied."""
        index, notes = entry.index, self._crash_marker.record
        notes.applying = index
        try:
            usual = index != notes.suspect and index < self._log.repairs.lowest_target_index
            outcome = self._machine.apply(entry) if usual else self._apply_crashed_or_repaired_entry(entry)
        except Exception:  # the process survived, so this does not count as a crash
            self._crash_marker.record_handled_error()
            raise
        if isinstance(outcome, HaltReason):
            self._crash_marker.record_handled_error()
            self._halt(outcome, index)
            return []
        notes.applied = index
        return outcome

    def _apply_crashed_or_repaired_entry(self, entry: Entry) -> Replies | HaltReason:
        if entry.kind is EntryKind.REPAIR and entry.data:
            if decode_repair(entry.data) not in self._applied_repairs:
                return HaltReason.OVERRULED
            return self._machine.apply(entry)
        repairs, is_suspect = self.repairs_for_entry(entry.index), entry.index == self._crash_marker.crashed_entry_index
        if entry.kind is not EntryKind.COMMAND or not entry.data or not (repairs or is_suspect):
            return self._machine.apply(entry)
        if is_suspect:
            self._crash_marker.record_repairs(len(repairs))
            if self._crash_marker.crash_count >= MAX_CRASHES_PER_ENTRY:
                self._health.stuck = self._describe_poison_entry(entry)
                return HaltReason.STUCK
        for repair in repairs:
            if repair.upgrade:
                upgrade_class(self._machine, repair.upgrade)
        skipped = {repair.skipped for repair in repairs if repair.skipped is not None}
        replies = apply_call_by_call(self._machine, entry, skipped, self._crash_marker.begin_call)
        self._crash_marker.clear_current_call()
        self._applied_repairs.update(repairs)
        if is_suspect:
            self._crash_marker.clear_crashed_entry()
        return replies

    def repairs_for_entry(self, index: int) -> list[Repair]:
        """Return the operator's repairs of the entry at ``index``, without duplicates from repeated requests."""
        indexes = self._log.repairs.committed_repair_indexes(index, self._log.commit)
        return list(dict.fromkeys(decode_repair(self._log.entries(at, 0, at + 1)[0].data) for at in indexes))

    @property
    def applied_repairs(self) -> tuple[RepairKey, ...]:
        return tuple(map(repair_key, self._applied_repairs))

    def _describe_poison_entry(self, entry: Entry) -> Stuck:
        position = self._crash_marker.crashed_call_position
        command = "an unidentified command" if position is None else format_call(encoded_call_at(entry, position))
        return Stuck(entry.index, position, command, self._crash_marker.crash_count, self._crash_marker.highest_applied)

    # --- resuming -----------------------------------------------------------------------------------------------------

    def try_resume(self) -> bool:
        """Unblock an entry that kept crashing the process, if there is a new reason to apply it.

        Return whether the entry was unblocked.
        """
        if self._health.stuck is None:
            return False
        index = self._health.stuck.index
        if self.awaits_repair(index):
            return False
        if self._crash_marker.crash_count < MAX_CRASHES_PER_ENTRY or self._crash_marker.has_new_repair(
            len(self.repairs_for_entry(index))
        ):
            self._health.stuck = None
        return self._health.stuck is None

    def awaits_repair(self, index: int) -> bool:
        """Return whether the log holds an uncommitted repair of an entry up to ``index``."""
        return self._log.repairs.last_repair_up_to(index) > self._log.commit

    def close(self) -> None:
        self._crash_marker.close()

    def allow_retry(self, index: int) -> bool:
        """Allow an operator's retry of the entry at ``index``. Return whether this node was stuck there."""
        if self._health.stuck is None or self._health.stuck.index != index:
            return False
        self._crash_marker.reset_crash_count()
        return True

    @property
    def may_snapshot(self) -> bool:
        """Return whether a snapshot of the state may be taken.

        It may not be taken between a repaired entry and its repair, because a node that started from that snapshot
        would not know that the repair was already honored.
        """
        if not self._applied_repairs:
            return True
        return self._log.applied >= self._log.repairs.last_repair_up_to(
            max(repair.index for repair in self._applied_repairs)
        )
