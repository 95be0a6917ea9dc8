"""Evaluate the guards of waiting methods: on every replica before a command, and on the leader for those who wait."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from rayraft.machine.api.context import APPLY_CONTEXT, QUERY_TIME
from rayraft.machine.api.guards import GUARD_SUFFIX, NOT_READY
from rayraft.machine.calls import BROADCAST_CALL, ENVELOPES, KEYED_CALL_METHOD, Call, decode_msgpack_call
from rayraft.machine.checks.shallow import take_shallow_snapshot
from rayraft.machine.hashing.linear import linear_digest
from rayraft.machine.instance import Instance


class GuardedCall(NamedTuple):
    """A decoded call of a waiting method."""

    call: Call  # with normalized arguments
    digest: bytes  # the same for equal calls
    is_command: bool
    idempotency_key: tuple[int, str] | None  # with its scope


class Verdicts(NamedTuple):
    are_ready: list[bool]
    depend_on_time: bool  # a guard has read a clock


class GuardedCalls:
    """The waiting methods of an `ObjectMachine`. They add nothing to the replicated state."""

    def __init__(
        self,
        instance: Instance,
        decode: Callable[[bytes], list[Any]],
        query: Callable[[list[Call]], list[Any]],
        isolate: Callable[[str, Callable[..., Any]], Callable[..., Any]],
    ) -> None:
        self._isolate = isolate
        self._instance, self._decode, self._query = instance, decode, query
        self.has_passed = False  # whether the last `run_command` got past the guard; `KeyedCalls` needs to know

    @property
    def epoch(self) -> tuple[int, ...]:
        """Changes when an upgrade, a move of keys or a newly stored class outdates the results of `load`."""
        services = self._instance.services
        return self._instance.version, services.shard.last_move, len(services.argument_classes)

    def run_command(self, name: str, command: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a command if its guard holds, and otherwise return `NOT_READY`."""
        self.has_passed = False
        instance, holds = self._instance, False
        guard, attributes = instance.guards[name], getattr(instance.obj, "__dict__", {})
        evaluate = self._isolate(name, partial(guard.holds_for_call, instance.obj))
        before = take_shallow_snapshot(attributes)
        APPLY_CONTEXT.services, instance.rows.is_writable = None, False
        APPLY_CONTEXT.is_in_guard = True
        try:
            holds = evaluate(*args, **kwargs)
        finally:
            APPLY_CONTEXT.is_in_guard = False
            APPLY_CONTEXT.services, instance.rows.is_writable = instance.services, True
            if before.changed_attributes(attributes):  # such as by a lookup in a defaultdict
                before.restore(attributes)
        self.has_passed = holds
        return command(*args, **kwargs) if holds else NOT_READY

    def load(self, packet: bytes) -> GuardedCall | None:
        """Decode a packet of one call. Return None if it has nothing to wait for, because it would run or fail."""
        instance, key = self._instance, None
        try:
            name, args, kwargs = instance.load_call(self._decode(packet)[0])
            while name in (*ENVELOPES, BROADCAST_CALL):
                key = args[:2] if name == KEYED_CALL_METHOD else key
                name, args, kwargs = instance.load_call(decode_msgpack_call(args[-1]))
            args, kwargs = instance.guards[name].normalize(args, kwargs)
            digest = linear_digest((name, args, sorted(kwargs.items())))
        except Exception:
            instance.rows.raise_fault()
            return None
        loaded = GuardedCall(Call(name, args, kwargs), digest, instance.marks[name].is_command, key)
        return None if self.has_outcome(key) else loaded

    def has_outcome(self, key: tuple[int, str] | None) -> bool:
        """Return whether a call with this idempotency key gets an earlier outcome, whatever its guard says."""
        return key is not None and self._instance.services.idempotency_keys.find(*key) is not None

    def evaluate(self, calls: Sequence[Call]) -> Verdicts:
        """Evaluate guards as queries. One that raises counts as true, so that its caller gets the exception."""
        queries = [Call(name + GUARD_SUFFIX, (args, kwargs), {}) for name, args, kwargs in calls]
        QUERY_TIME.was_read = False
        results = self._query(queries)
        return Verdicts([result is not False for result in results], QUERY_TIME.was_read)
