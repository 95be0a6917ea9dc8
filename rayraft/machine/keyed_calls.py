"""Run a command unless the group has seen its idempotency key."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from rayraft.errors import BadCall, ClassNotLoadable
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.api.guards import NOT_READY
from rayraft.machine.calls import Call, Raised
from rayraft.machine.disk.rows import RowFault
from rayraft.machine.idempotency import ALL_SLOTS, UNROUTED, repeated_outcome
from rayraft.machine.instance import Instance
from rayraft.machine.pickling.state import RollbackFailed
from rayraft.machine.sharding.routes import Route, slot_for_key
from rayraft.machine.wire.requests import ACTOR_RULES

OLD_NODES_MESSAGE = (
    "idempotency keys need a version of rayraft newer than 1.1.0 on every node, so this call had no effect. Upgrade "
    "the nodes with `rayraft restart NAME`, and start or remove any that has been down since the upgrade"
)


class KeyedCalls:
    """Applies `KEYED_CALL_METHOD`. ``admit`` decodes the inner call and checks its fence, and ``run`` runs it."""

    def __init__(
        self,
        instance: Instance,
        admit: Callable[[bytes], Call],
        run: Callable[[Call], Any],
        freeze: Callable[[Any], Any],
    ) -> None:
        self._instance, self._admit, self._run, self._freeze = instance, admit, run, freeze

    def apply(self, scope: int, key: str, fingerprint: bytes, encoded: bytes) -> Any:
        """Return the command's first outcome. A call that never reaches its method does not use up the key.

        The call in `KEY_PROBE` is empty.
        """
        if APPLY_CONTEXT.predates(ACTOR_RULES):  # older nodes raise this type too
            raise BadCall(OLD_NODES_MESSAGE)
        if not encoded:
            return None
        keys = self._instance.services.idempotency_keys
        if (known := keys.find(scope, key)) is not None:
            return repeated_outcome(known, key, fingerprint)
        call = self._admit(encoded)
        slot = _slot_of(call, self._instance.routes.get(call.method))  # first, since a method may change its arguments
        try:
            if (outcome := self._run(call)) is NOT_READY:
                return outcome
            self._instance.rows.store_open_values()
            outcome = self._freeze(outcome)
        except (ClassNotLoadable, RowFault, RollbackFailed):  # these stop the node
            raise
        except BaseException as error:
            traceback = error.__traceback__  # `Raised.of` clears it
            keys.record(scope, key, fingerprint, slot, APPLY_CONTEXT.time or 0, Raised.of(error))
            raise error.with_traceback(traceback)  # noqa: B904
        keys.record(scope, key, fingerprint, slot, APPLY_CONTEXT.time or 0, outcome)
        return outcome


def _slot_of(call: Call, route: Route | None) -> int:
    """Return a slot of the shard that a repeat of this call reaches, now and after any reshard."""
    if route is None:  # an upgrade may give the method any route
        return ALL_SLOTS
    if not route.any_time:
        with suppress(Exception):  # the method reports invalid arguments
            keys = route.all_keys(call.args, call.kwargs)
            return ALL_SLOTS if keys is None else min(map(slot_for_key, keys))
    return UNROUTED
