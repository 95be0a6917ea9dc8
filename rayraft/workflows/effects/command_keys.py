"""Gives a workflow's commands idempotency keys, so that a crash before their history entry does not repeat them."""

import secrets
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

from rayraft.client.handle import group_of
from rayraft.client.idempotency import IdempotencyKey
from rayraft.client.waiting import WaitGenerator, wait
from rayraft.errors import BadCall
from rayraft.machine.coordination.holdings import NONCE
from rayraft.machine.idempotency import WORKFLOW_KEYS
from rayraft.workflows.engine.history import ENTRY_OVERHEAD_BYTES, FLAG_STRICT, HistoryEntry
from rayraft.workflows.outcomes import check_size, pack

if TYPE_CHECKING:
    from rayraft.workflows.engine.execution import HistorySlot, RunExecution


class CommandKeys:
    """The idempotency keys of one execution.

    1. Two keys are equal only for calls to one method at the same position, with the same nonce and cluster ID.
    2. A history never loses an entry without losing its nonce, so a command whose entry was dropped gets a new key.
    """

    def __init__(self, run: RunExecution) -> None:
        self._run = run
        self._nonce = b""
        self._is_stored = False

    def key_for(self, claim: HistorySlot) -> CommandKey:
        """Return the key of a new call to a handle or method."""
        name = claim.call.partition("(")[0].partition("[")[0]
        with self._run.history.lock:
            if not self._nonce:
                stored = self._run.history.entries.get(NONCE)
                self._nonce, self._is_stored = stored.data if stored else secrets.token_bytes(16), stored is not None
        # Without a check of the arguments, a command that an edit has put here must not be taken for the earlier one.
        call = name if self._run.history.rules.checks_commands else claim.hash
        # A restored coordinator has the nonce of its backup, but another cluster ID.
        identity = getattr(group_of(self._run.coordinator), "_cluster_id", ""), claim.key, call
        digest = blake2b(repr(identity).encode(), key=self._nonce, digest_size=16)
        return CommandKey(claim, digest.hexdigest())

    def store_nonce(self) -> WaitGenerator[None]:
        """Commit the nonce, unless the history has it."""
        if not self._is_stored:
            flags = FLAG_STRICT if self._run.history.rules.is_strict else 0
            yield from _write(self._run, HistoryEntry(NONCE, "idempotency keys", data=self._nonce, flags=flags))
            self._is_stored = True


class _CheckedKey(IdempotencyKey):
    """A key whose text is ``HASH/KEY``. The hash goes into the fingerprint, so the group refuses another call."""

    __slots__ = ()

    def wrap(self, call: bytes, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        call_hash, _, text = self.text.partition("/")
        return IdempotencyKey(self.scope, text).wrap(call, f"{method}/{call_hash}", args, kwargs)


class CommandKey:
    """The `CallKey` of one call."""

    def __init__(self, claim: HistorySlot, text: str) -> None:
        run = claim.branch.run
        self._run, self._call, self._text = run, claim.call, text
        self.key = IdempotencyKey(WORKFLOW_KEYS, text)
        if run.history.rules.checks_commands:
            self.key = _CheckedKey(WORKFLOW_KEYS, f"{claim.hash.hex()}/{text}")
        self._attempts = 0
        while self._note_key(self._attempts + 1) in run.history.entries:
            self._attempts += 1

    def _note_key(self, attempt: int) -> str:
        return f"{NONCE}:{self._text}:{attempt}"

    def halt_if_refused(self, error: Exception) -> None:
        if isinstance(error, BadCall) and self._text in str(error):
            raise self._run.halt(
                f"the run {self._run.name!r} now calls {self._call}, but before it was interrupted, it had already "
                "sent that command with different arguments. Compute random values and times in a step. With run = "
                f"Flow(coordinator, {self._run.name!r}), run.retry() sends the new command as well, and run.forget() "
                "starts over",
                [NONCE],
            )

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


def note_arrival(claim: HistorySlot) -> WaitGenerator[None]:
    """Stop the run if an earlier execution may have passed this barrier, which is on another coordinator."""
    run, key = claim.branch.run, f"{NONCE}:{claim.key}"
    if key in run.history.entries:
        raise run.halt(
            f"the run {run.name!r} was interrupted in {claim.call}, and cannot tell whether that barrier has let it "
            "pass. run.retry() arrives again. A barrier on the run's own coordinator survives interruptions",
            [key],
        )
    yield from _write(run, HistoryEntry(key, "arrival"))


def _write(run: RunExecution, entry: HistoryEntry) -> WaitGenerator[None]:
    """Commit an entry that the workflow never sees, and that therefore has no sequence number."""
    if (yield from run.recorder.write(entry)) is None:
        raise run.stop_execution()
    with run.history.lock:
        run.history.size += len(entry.data) + ENTRY_OVERHEAD_BYTES
