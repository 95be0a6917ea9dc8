"""Run the calls that `rayraft.after` has scheduled. The leader logs a command for each one that is due."""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from rayraft.errors import BadCall, ClassNotLoadable
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import (
    decode_msgpack_call,
    encode_call,
    load_call,
)
from rayraft.machine.disk.rows import RowFault
from rayraft.machine.instance import Instance, rejection_reason
from rayraft.machine.pickling.state import RollbackFailed
from rayraft.machine.sharding.moves.commands import Mover
from rayraft.machine.wire.requests import ROLLBACK_RULES

log = logging.getLogger("rayraft")
FIRE_TIMER_COMMAND = "__rayraft_later__"


class TimerCalls:
    """Encodes and applies `FIRE_TIMER_COMMAND`. A scheduled call has no caller, so ``on_error`` gets its error."""

    def __init__(self, instance: Instance, mover: Mover, on_error: Callable[[str, BaseException], None]) -> None:
        self._instance, self._mover, self._on_error = instance, mover, on_error

    def encode(self, number: int) -> bytes:
        """Return the command that fires timer ``number``, including the error if its call cannot be unpickled."""
        try:
            load_call(
                decode_msgpack_call(self._instance.services.timers.pending_calls[number].call),
                self._instance.loaded_class.names,
            )
        except BaseException as error:  # unpickling may raise anything
            return encode_call(FIRE_TIMER_COMMAND, (number, rejection_reason(error)), {})
        return encode_call(FIRE_TIMER_COMMAND, (number,), {})

    def fire(self, number: int, refused: str = "") -> None:
        """Run the scheduled call ``number`` unless it was canceled."""
        instance = self._instance
        later = instance.services.timers.pop(number)
        if later is None:
            return
        try:
            if refused:
                raise BadCall(refused)
            name, args, kwargs = instance.load_call(decode_msgpack_call(later.call), is_stored=True)
            try:
                if not self._mover.defers_expiry(name, args):
                    method = instance.refusing_losses(self._mover.command(name, None, is_timer=True))
                    self._run_scheduled(name, partial(method, *args, **kwargs))
            finally:
                instance.rows.store_open_values()
        except ClassNotLoadable, RowFault, RollbackFailed:
            raise
        except BaseException as error:
            self._on_error(later.method, error)
            text = "the call of %s.%s scheduled by rayraft.after raised %s: %s"
            log.warning(text, instance.cls.__name__, later.method, type(error).__name__, error)

    def _run_scheduled(self, name: str, call: Callable[[], Any]) -> None:
        mark = self._instance.marks.get(name)
        if mark is not None and mark.atomic and not APPLY_CONTEXT.predates(ROLLBACK_RULES):
            self._instance.atomically(call)
        else:
            call()
