"""Run a command unless the group has seen its idempotency key."""

import inspect
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from rayraft.errors import BadCall, ClassNotLoadable, Overloaded
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.api.guards import NOT_READY
from rayraft.machine.calls import Call, Raised
from rayraft.machine.disk.rows import RowFault
from rayraft.machine.guarded_calls import GuardedCalls
from rayraft.machine.idempotency import (
    ALL_SLOTS,
    FINGERPRINT_BYTES,
    MAX_RETIRED_KEYS,
    UNROUTED,
    USER_KEYS,
    repeated_outcome,
)
from rayraft.machine.instance import Instance
from rayraft.machine.pickling.state import RollbackFailed
from rayraft.machine.sharding.routes import Route, find_route, slot_for_key
from rayraft.machine.wire.requests import ACTOR_RULES, KEY_LIFETIME_RULES, KEY_RULES
from rayraft.util.annotations import signature_of

OLD_NODES_MESSAGE = (
    "idempotency keys need a version of rayraft newer than 1.1.0 on every node, so this call had no effect. Upgrade "
    "the nodes with `rayraft restart NAME`, and start or remove any that has been down since the upgrade"
)
FULL_MESSAGE = (
    f"this group or shard has received {MAX_RETIRED_KEYS:,} idempotency keys within an hour and cannot remember more, "
    "so this call had no effect. Send it again in a few minutes, when older keys have expired. To need fewer keys, "
    "send batches, do more in each command, or add shards"
)
_TEXT_KEY = b"s"  # clients omit this type, so that the fingerprints of earlier rules still match


class KeyedCalls:
    """Applies `KEYED_CALL_METHOD`. ``admit`` decodes the inner call and checks its fence, and ``run`` runs it."""

    def __init__(
        self,
        instance: Instance,
        guarded_calls: GuardedCalls,
        admit: Callable[[bytes], Call],
        run: Callable[[Call], Any],
        freeze: Callable[[Any], Any],
    ) -> None:
        self._instance, self._admit, self._run, self._freeze = instance, admit, run, freeze
        self._guarded_calls = guarded_calls

    def apply(self, scope: int, key: str, fingerprint: bytes, encoded: bytes) -> Any:
        """Return the command's first outcome. A call that never reaches its method does not use up the key.

        Version 3.0.0 and older logs probe for the support of keys with an empty call.
        """
        if APPLY_CONTEXT.predates(ACTOR_RULES):
            raise BadCall(OLD_NODES_MESSAGE)
        if not encoded:
            return None
        keys = self._instance.services.idempotency_keys
        has_lifetime = not APPLY_CONTEXT.predates(KEY_LIFETIME_RULES)
        if has_lifetime and scope == USER_KEYS and len(fingerprint) == FINGERPRINT_BYTES:
            fingerprint += _TEXT_KEY
        if (known := keys.find(scope, key)) is not None:
            return repeated_outcome(known, key, fingerprint)
        if has_lifetime and not keys.has_room(scope, key, APPLY_CONTEXT.time or 0):
            raise Overloaded(FULL_MESSAGE)
        call = self._admit(encoded)
        slot = _slot_of(
            call, find_route(self._instance.routes, call.method)
        )  # first: a method may change its arguments
        try:
            if (outcome := self._run(call)) is NOT_READY:
                return outcome
            self._instance.rows.store_open_values()
            outcome = self._freeze(outcome)
        except ClassNotLoadable, RowFault, RollbackFailed:  # these stop the node
            raise
        except BaseException as error:
            traceback = error.__traceback__  # `Raised.of` clears it
            if APPLY_CONTEXT.predates(KEY_RULES) or self._has_reached_method(call, error):
                self._record(scope, key, fingerprint, slot, Raised.of(error))
            raise error.with_traceback(traceback)  # noqa: B904
        self._record(scope, key, fingerprint, slot, outcome)
        return outcome

    def _has_reached_method(self, call: Call, error: BaseException) -> bool:
        """Return False if ``error`` is from the guard, or from arguments that the method does not accept."""
        if call.method in self._instance.guards:  # its arguments are bound before the guard runs
            return self._guarded_calls.has_passed
        return type(error) is not TypeError or _may_accept(getattr(self._instance.obj, call.method, None), call)

    def _record(self, scope: int, key: str, fingerprint: bytes, slot: int, outcome: Any) -> None:
        now = APPLY_CONTEXT.time or 0
        self._instance.services.idempotency_keys.record(scope, key, fingerprint, slot, now, outcome)


def _may_accept(method: Any, call: Call) -> bool:
    """Return False only if the call cannot have run any code, not even that of a decorator."""
    if not inspect.ismethod(method) or hasattr(method, "__signature__"):  # a declared signature may be inaccurate
        return True
    try:
        signature_of(method.__func__, follow_wrapped=False).bind(None, *call.args, **call.kwargs)
    except TypeError:
        return False
    return True


def _slot_of(call: Call, route: Route | None) -> int:
    """Return a slot of the shard that a repeat of this call reaches, now and after any reshard."""
    if route is None:  # an upgrade may give the method any route
        return ALL_SLOTS
    if not route.any_time:
        with suppress(Exception):  # the method reports invalid arguments
            keys = route.all_keys(call.args, call.kwargs)
            return ALL_SLOTS if keys is None else min(map(slot_for_key, keys))
    return UNROUTED
