"""Gives a workflow's commands idempotency keys, so that a crash before their history entry does not repeat them."""

from __future__ import annotations

import secrets
import time
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

from rayraft.client.handle import Handle, accepts_keys, group_of
from rayraft.client.idempotency import IdempotencyKey
from rayraft.client.waiting import WaitGenerator, wait, wait_async
from rayraft.errors import BadCall
from rayraft.machine.coordination.holdings import HOLDING
from rayraft.machine.idempotency import WORKFLOW_KEYS
from rayraft.workflows.engine.history import ENTRY_OVERHEAD_BYTES, HistoryEntry
from rayraft.workflows.engine.runtime import workflow_runtime
from rayraft.workflows.outcomes import check_size, pack

if TYPE_CHECKING:
    from rayraft.workflows.engine.execution import HistorySlot, RunExecution

# The history key of the nonce, and the prefix of the notes of transactions. It is stored. These entries are end records
# without a request, which the coordinator drops at every retry and rewind (`reopen_holdings`), whichever version of
# rayraft asks for it.
NONCE: Final = f"{HOLDING}keys"
PROBE_INTERVAL_SECONDS = 10.0  # while a group refuses keys, because each probe costs a commit


class CommandKeys:
    """The idempotency keys of one execution.

    1. Two keys are equal only for equal calls at the same position, with the same nonce and the same cluster ID.
    2. A history never loses an entry without losing its nonce, so a command whose entry was dropped gets a new key.
    """

    def __init__(self, run: RunExecution) -> None:
        self._run = run
        self._nonce = b""
        self._is_stored = False
        self._next_probe_at: dict[str, float] = {}  # by the name of a call whose group has refused keys

    def key_for(self, claim: HistorySlot, target: Any) -> CommandKey | None:
        """Return the key of a new call to a handle or method, or None if its group's rules predate keys.

        May block, and raise what a call to that group raises.
        """
        name = claim.call.partition("(")[0].partition("[")[0]
        if name in self._next_probe_at and time.monotonic() < self._next_probe_at[name]:
            return None
        if not (accepts_keys(target) if isinstance(target, Handle) else target._accepts_keys()):
            self._next_probe_at[name] = time.monotonic() + PROBE_INTERVAL_SECONDS
            return None
        with self._run.history.lock:
            if not self._nonce:
                stored = self._run.history.entries.get(NONCE)
                self._nonce, self._is_stored = stored.data if stored else secrets.token_bytes(16), stored is not None
        # A restored coordinator has the nonce of its backup, but another cluster ID. The hash covers the method and the
        # arguments, so a command that an edit has put at this position is not mistaken for the earlier one.
        identity = getattr(group_of(self._run.coordinator), "_cluster_id", ""), claim.key, claim.hash
        digest = blake2b(repr(identity).encode(), key=self._nonce, digest_size=16)
        return CommandKey(self._run, IdempotencyKey(WORKFLOW_KEYS, digest.hexdigest()))

    def store_nonce(self) -> WaitGenerator[None]:
        """Commit the nonce, unless the history has it. Like any entry, it must wait for the `ReplayGate`."""
        if not self._is_stored:
            yield from _write(self._run, HistoryEntry(NONCE, "idempotency keys", data=self._nonce))
            self._is_stored = True

    def store_nonce_soon(self) -> None:
        """Like `store_nonce`, for a call that the gate admits. That holds the history's lock, so it must not block."""
        if not self._is_stored:
            workflow_runtime.submit(wait_async(self.store_nonce()))


class CommandKey:
    """The `CallKey` of one call."""

    def __init__(self, run: RunExecution, key: IdempotencyKey) -> None:
        self._run, self.key = run, key
        self._attempts = 0
        while self._note_key(self._attempts + 1) in run.history.entries:
            self._attempts += 1

    def _note_key(self, attempt: int) -> str:
        return f"{NONCE}:{self.key.text}:{attempt}"

    def last_attempt(self) -> tuple[IdempotencyKey, Any] | None:
        if (entry := self._run.history.entries.get(self._note_key(self._attempts))) is None:
            return None
        return self.key.in_batch(self._attempts), self._run.classes.loads(entry.data)

    def begin_attempt(self, note: Any) -> IdempotencyKey | None:
        try:
            data = check_size(self._run.coordinator, "a note", pack("a note", note, None, self._run.classes.dumps))
        except BadCall:  # the call's own entry reports a result that cannot be stored
            return None
        self._attempts += 1
        wait(_write(self._run, HistoryEntry(self._note_key(self._attempts), "transaction", data=data)))
        return self.key.in_batch(self._attempts)


def _write(run: RunExecution, entry: HistoryEntry) -> WaitGenerator[None]:
    """Commit an entry that the workflow never sees, and that therefore has no sequence number."""
    if (yield from run.recorder.write(entry)) is None:
        raise run.stop_execution()
    with run.history.lock:
        run.history.size += len(entry.data) + ENTRY_OVERHEAD_BYTES
