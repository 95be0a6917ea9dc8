"""Carry out a `ReshardRequest` under its lease. The supervisor does this, or the caller if there is none."""

import contextlib
import secrets
import threading
import time
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from rayraft.errors import BadCall, BadConfiguration, RayraftError, WrongVersion
from rayraft.machine.calls import decode_node_error, encode_node_error
from rayraft.machine.sharding.commands import REPORT_RESHARD
from rayraft.machine.sharding.reshard_request import DONE, INTERRUPTED, REFUSED, ReshardRequest, decode_request
from rayraft.machine.sharding.routing_table import ROUTING_TABLE, Table
from rayraft.sharding.operations import ShardCommand

REPORT_SECONDS = 1.0  # each report renews the lease
_PERMANENT_ERRORS = BadCall, BadConfiguration, WrongVersion


class ReshardDriver:
    """One attempt to carry out a request. ``send`` runs a command on the first shard, from any thread.

    1. The first shard accepts its changes to the routing table only while it has the lease. So a driver that was
       replaced, or whose target was, stops at its next change.
    2. A request that fails before any key has moved is undone and refused.
    3. After a later error that may pass, the supervisor's request stays running, for another attempt.
    """

    def __init__(
        self,
        send: Callable[[ShardCommand], Any],
        request: ReshardRequest,
        process: str,
        on_update: Callable[[ReshardRequest], None] | None = None,
    ) -> None:
        """``on_update`` is set if this process is the caller. It is called on the thread of `run`."""
        self._send, self.request, self._on_update = send, request, on_update
        self._name = f"{process} #{secrets.token_hex(4)}"
        self._progress: dict[str, Any] = {}

    def claim(self, *, takes_over: bool = False) -> bool:
        """Take the lease if it is free, or in any case with ``takes_over``. Return whether this driver has it."""
        stored = self._report(takes_over=takes_over)
        self.request = stored or self.request
        return stored is not None and stored.driver == self._name

    def run(self, work: Callable[[], None], undo: Callable[[], bool]) -> None:
        """Run ``work``, and record its outcome. Raise its error, unless another driver has taken over.

        ``undo`` ends the move in progress, and returns whether it has restored the previous number of shards.
        """
        stopped = threading.Event()
        (renewer := threading.Thread(target=self._renew, args=(stopped,), name="rayraft-reshard", daemon=True)).start()
        outcome: dict[str, Any] = {"state": DONE, "error": ""}
        try:
            work()
        except BaseException as error:
            if isinstance(error, Exception) and not self._has_lease():
                outcome = {}
                return
            outcome = {"state": INTERRUPTED}  # stands if a second Ctrl-C interrupts the next line
            outcome = self._outcome_of(error, undo)
            raise
        finally:
            stopped.set()
            renewer.join(REPORT_SECONDS)
            with contextlib.suppress(RayraftError):  # the lease expires, and another attempt finds what is left to do
                if outcome:
                    self._report({**outcome, "lease_until": 0})

    def _outcome_of(self, error: BaseException, undo: Callable[[], bool]) -> dict[str, Any]:
        is_undone = False
        with contextlib.suppress(RayraftError):
            is_undone = undo()
        if not isinstance(error, Exception):
            return {"state": INTERRUPTED}
        outcome = {"error": encode_node_error(error).decode()}
        if is_undone or isinstance(error, _PERMANENT_ERRORS):
            return outcome | {"state": REFUSED}
        return outcome if self._on_update is None else outcome | {"state": INTERRUPTED}

    def fenced(self, operation: Any) -> Any:
        """Return a plan's operation, with this driver's name if it changes the routing table."""
        is_change = (
            isinstance(operation, ShardCommand) and operation.method == ROUTING_TABLE and any(operation.args[1:])
        )
        return operation._replace(args=(*operation.args, self._name)) if is_change else operation

    # --- progress -----------------------------------------------------------------------------------------------------

    def begin_phase(self, phase: str) -> None:
        """Raise BadConfiguration if this driver has lost the lease."""
        self._update(phase=phase, error="")
        if not self._has_lease():
            raise BadConfiguration("another process has taken over this reshard, or changed its target")

    def count_slots(self, table: Table) -> None:
        left = table.to_move()
        self._update(slots_left=left, slots_total=max(left, self.request.slots_total))

    def warn(self, message: str) -> None:
        self._update(warnings=(*self.request.warnings, message))

    def _update(self, **changes: Any) -> None:
        self.request, self._progress = replace(self.request, **changes), self._progress | changes
        if self._on_update is not None:
            self._on_update(self.request)

    def _renew(self, stopped: threading.Event) -> None:
        while not stopped.wait(REPORT_SECONDS):
            self._has_lease()

    def _has_lease(self) -> bool:
        """Renew the lease. If the first shard does not answer, assume that it holds."""
        with contextlib.suppress(RayraftError):
            return (stored := self._report()) is not None and stored.driver == self._name
        return True

    def _report(self, outcome: dict[str, Any] | None = None, *, takes_over: bool = False) -> ReshardRequest | None:
        """Return the stored request, or None if a new target has replaced this one."""
        changes = self._progress | {"reported_at": time.time()} | (outcome or {})
        stored = decode_request(
            self._send(ShardCommand(0, REPORT_RESHARD, (self.request.id, self._name, takes_over, changes)))
        )
        return stored if stored is not None and stored.id == self.request.id else None


def error_of(request: ReshardRequest) -> RayraftError:
    """Return the error that a driver has recorded, with its type if that is one of rayraft's."""
    text, error = decode_node_error(request.error.encode())
    return error or RayraftError(text)
