"""Run an instance of a user's plain class as a state machine."""

from __future__ import annotations

import pickle
import threading
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, BinaryIO

import msgspec

from rayraft.errors import ArchiveFenced, BadCall, ClassNotLoadable
from rayraft.legacy.machine_moves import bind_legacy_moves
from rayraft.machine.api.context import APPLY_CONTEXT, QUERY_TIME
from rayraft.machine.api.decorators import Mark as Mark  # stored classes find these three here
from rayraft.machine.api.decorators import command as command
from rayraft.machine.api.decorators import command_flags
from rayraft.machine.api.decorators import query as query
from rayraft.machine.api.guards import GUARD_SUFFIX, NOT_READY, bind_query, call_metadata
from rayraft.machine.calls import (
    ENVELOPES,
    FENCED_CALL_METHOD,
    KEYED_CALL_METHOD,
    MAX_MSGPACK_BYTES,
    REJECTED_CALL,
    Call,
    Pickled,
    Raised,
    decode_call_view,
    decode_calls,
    decode_msgpack_call,
    encode_call,
    encode_results,
    encode_tracebacks,
    encode_warnings,
    format_summary,
    format_traceback,
    freeze_result,
    is_too_large_for_msgpack,
    load_call,
    may_need_unpickling,
    pickle_result,
)
from rayraft.machine.checks.observer import CommandObserver
from rayraft.machine.checks.query_guard import QueryGuard, attribute_digests
from rayraft.machine.code.classes import (
    LoadedClass,
)
from rayraft.machine.disk.disk_dict import DiskDict, check_class_attributes
from rayraft.machine.disk.rows import CURRENT, RowFault
from rayraft.machine.guarded_calls import GuardedCalls
from rayraft.machine.hashing.content import state_content
from rayraft.machine.hashing.digest import DIGEST_HOOK, digest_of
from rayraft.machine.instance import Instance, rejection_reason
from rayraft.machine.keyed_calls import KeyedCalls
from rayraft.machine.outcomes import TIMER_POSITION, OutcomeRecorder
from rayraft.machine.paused_runs import COUNT_PAUSED_RUNS, bind_pause_commands, count_paused_runs, is_coordinator
from rayraft.machine.pickling.arguments import PICKLE_PROTOCOL, PLAIN_TYPES, SealedArguments
from rayraft.machine.pickling.state import RollbackFailed, object_state
from rayraft.machine.pickling.unpickling import (
    ShippedClasses,
)
from rayraft.machine.sharding import commands as shard_commands
from rayraft.machine.sharding.attributes.commands import AttributeCommands
from rayraft.machine.sharding.attributes.reloading import ObjectReloader
from rayraft.machine.sharding.moves.commands import READ_PAGE, Mover
from rayraft.machine.sharding.shard import BROADCAST_CALL, STALE_BROADCAST_CALL, raise_wrong_shard
from rayraft.machine.snapshots import Snapshots
from rayraft.machine.timer_calls import FIRE_TIMER_COMMAND, TimerCalls
from rayraft.machine.upgrades import Upgrades
from rayraft.machine.user_code import UserCall
from rayraft.machine.wire.large_results import CALLS_PER_SIZE_CHECK, ResultSizeBudget, UncopiedResult
from rayraft.machine.wire.requests import GUARD_RULES, pack_calls, view_calls
from rayraft.util.buffers import LARGE_BYTES

UPGRADE_COMMAND = "__rayraft_upgrade__"  # replaces the class; user commands cannot start with an underscore
MAX_TRACEBACKS = 16  # errors per packet that include a traceback


class ObjectMachine:
    """The state machine: dispatches calls to the marked methods of a user's object, and to the internal commands.

    ``instance`` holds the object. ``upgrades``, ``timer_calls``, ``snapshots``, ``mover`` and ``attributes`` act on it.

    1. The class is part of the state. A logged command replaces it, and each snapshot records its class.
    2. A command's effect depends only on the log and the state. A failed upgrade fails on every replica and changes
       nothing. If only this node lacks something, such as a module, `apply` or `restore` raises ClassNotLoadable, and
       the node must stop because its state would diverge.
    3. The state of the services (timers, the change feed and so on) is replicated too.
    4. The rows of its DiskDicts are part of the state. If their engine fails, every method raises that StorageError
       instead of returning a result, whatever the user's code has caught.
    5. A ``blank`` machine has no state until `restore` or `construct`. Only the latter runs ``__init__``.
    """

    def __init__(
        self,
        cls: type,
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
        names: ShippedClasses | None = None,
        *,
        blank: bool = False,
    ) -> None:
        check_class_attributes(cls)
        initial_class = LoadedClass(cls, ShippedClasses() if names is None else names)
        constructor = partial(cls, *args, **(kwargs or {}))
        self.instance = instance = Instance(initial_class, constructor, self._bind_class, self._bind_methods)
        self.rows, self.services = instance.rows, instance.services
        self.reloader = ObjectReloader(instance.roll_back_to)
        self.mover = Mover(self.services, self.rows, instance.initial_rows, self.reloader)
        self.attributes = AttributeCommands(instance, self.mover)
        self.upgrades = Upgrades(instance, self.mover)
        self.timer_calls = TimerCalls(instance, self.mover, self._record_timer_error)
        self.guarded_calls = GuardedCalls(instance, self.decode_packet_calls, self._run_guards)
        self.observer = CommandObserver(instance)
        self.keyed_calls = KeyedCalls(
            instance,
            self.guarded_calls,
            self.observer,
            self._admit_enclosed_call,
            self._run_command,
            self._freeze_command_result,
        )
        self.snapshots = Snapshots(instance)
        self.tracebacks: dict[int, str] = {}  # by call index in the last packet; not stored, since they may differ
        self._object: Any = None  # the one that the commands and queries are bound to
        self._commands: dict[str, Callable[..., Any]] = {}
        self._queries: dict[str, Callable[..., Any]] = {}
        self.guard: QueryGuard | None = None
        self.has_user_class = False
        self.recorder: OutcomeRecorder | None = None
        self.query_clock: Callable[[], int] | None = None
        self.slow_query: UserCall | None = None
        self.on_result: Callable[[bool], None] = lambda is_large: None  # see `StateMachine.watch_results`
        self._fenced = ""  # why the object's own methods must not run
        self._bind_class()
        if not blank:
            self.construct()

    def construct(self) -> None:
        """Run ``__init__``, unless there already is a state."""
        self.instance.construct()

    @property
    def cls(self) -> type:
        return self.instance.cls

    @property
    def version(self) -> int:
        """The number of upgrades that led to the current class."""
        return self.instance.last_upgrade.version

    @property
    def methods(self) -> dict[str, bool]:
        """A map from the name of each marked method to whether it is a command."""
        return command_flags(self.instance.marks)

    @property
    def sealed(self) -> SealedArguments:
        return call_metadata(self.cls, self.instance.marks)

    def _bind_class(self) -> None:
        instance = self.instance
        self.has_bulk_commands = is_coordinator(instance.cls)
        self.has_user_class = not instance.is_built_in
        self._key_argument_positions = {
            name: route.key_position for name, route in instance.routes.items() if route.key
        }
        # rayraft's own queries never mutate the object.
        self.guard = (
            None if instance.is_built_in else QueryGuard(instance.loaded_class, self._queries, instance.undo_query)
        )

    def _bind_methods(self) -> None:
        """Bind the command and query tables to the object in place, so calls after a rollback see the new object."""
        self.services.owner = self._object = self.instance.obj
        self._commands.clear()
        self._queries.clear()
        self._commands |= self.mover.bind(self._object, self.instance.loaded_class.names)
        for name, mark in self.instance.marks.items():
            if not mark.is_command:
                self._queries[name] = bind_query(self._object, name, self.instance.guards)
            elif mark.atomic:
                self._commands[name] = partial(self._run_atomic, name)
            else:
                self._commands[name] = self.mover.command(name, self.instance.routes.get(name))
        for name in self.instance.guards:
            self._queries[name + GUARD_SUFFIX] = bind_query(self._object, name + GUARD_SUFFIX, self.instance.guards)
            if name in self._commands:
                self._commands[name] = partial(self.guarded_calls.run_command, name, self._commands[name])
        self._queries |= {
            STALE_BROADCAST_CALL: raise_wrong_shard,
            BROADCAST_CALL: self._run_broadcast_query,
            **shard_commands.bind_shard_queries(self.services),
            READ_PAGE: self.mover.read_page,
            **self.attributes.queries,
            COUNT_PAUSED_RUNS: partial(count_paused_runs, self._object),
        }
        self._commands |= {
            UPGRADE_COMMAND: self.upgrades.apply,
            FIRE_TIMER_COMMAND: self.timer_calls.fire,
            FENCED_CALL_METHOD: self._call_fenced,
            KEYED_CALL_METHOD: self.keyed_calls.apply,
            REJECTED_CALL: lambda why: Raised.of(BadCall(why)),
            STALE_BROADCAST_CALL: raise_wrong_shard,
            **shard_commands.bind_shard_commands(self.services, self.rows),
            **bind_legacy_moves(self.services, self._object, self.instance.loaded_class.names),
            **self.attributes.commands,
            **bind_pause_commands(self._object),
        }
        if self.guard is not None:
            self.guard.bind(self._object)
        if self._fenced:
            self._commands[KEYED_CALL_METHOD] = self._raise_fenced
            for name, mark in self.instance.marks.items():
                (self._commands if mark.is_command else self._queries)[name] = self._raise_fenced

    def reject_calls(self, fenced: str) -> None:
        """Make the object's commands and queries raise ArchiveFenced with this message, or with "" run again."""
        if fenced != self._fenced:
            self._fenced = fenced
            self._bind_methods()

    def _raise_fenced(self, /, *args: Any, **kwargs: Any) -> None:
        raise ArchiveFenced(self._fenced)

    def _run_atomic(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return self.instance.atomically(
            partial(self.mover.command(name, self.instance.routes.get(name)), *args, **kwargs)
        )

    def apply(self, packet: bytes) -> bytes:
        """Run a packet of commands and return the encoded results and errors. Raise msgspec.DecodeError if
        malformed.
        """
        if self.guard is not None:
            self.guard.invalidate()
            APPLY_CONTEXT.thread = threading.get_ident()
        APPLY_CONTEXT.services = services = self.services
        CURRENT.rows = rows = self.rows
        rows.is_writable = True
        try:
            calls: Iterable[Any] = self.decode_packet_calls(packet)
            if self.guard is not None and self.observer.sampling_tag is not None:
                calls = self.observer.watch(calls)
            results = self._run(self._commands, calls, self._freeze_command_result, [])
            if self.recorder is not None:
                if self.instance.guards and APPLY_CONTEXT.rules >= GUARD_RULES:
                    self.recorder.record_false_guards(results, NOT_READY)
                self.recorder.commands += len(results)
            if results and type(last := results[-1]) is bytes and len(last) > MAX_MSGPACK_BYTES:
                results[-1] = self._freeze_command_result(last)
            return encode_results(results)
        finally:
            APPLY_CONTEXT.services, rows.is_writable = None, False
            if rows.open_values:  # from the arguments of a packet that was rejected
                rows.open_values.clear()
            if rows.fault is not None:
                raise rows.fault
            if services.feed.events:
                services.feed.trim()

    def _freeze_command_result(self, result: Any) -> Any:
        """Like `freeze_result`, but let another thread send heartbeats meanwhile."""
        if result is None or type(result) is Pickled:
            return result
        self.on_result(is_large := is_too_large_for_msgpack(result))
        return pickle_result(result) if is_large else freeze_result(result)

    def query(self, packet: bytes, budget: ResultSizeBudget | None = None) -> bytes:
        """Run a packet of queries and return the encoded results. Raise ResultsTooLarge beyond the ``budget``."""
        results = self.query_results(packet, budget, freeze_result)
        if budget is not None:
            budget.check(results)
        if self.observer.warnings or (self.guard is not None and self.guard.warnings):
            warnings = *self.observer.warnings.values(), *(self.guard.warnings.values() if self.guard else ())
            return pickle.dumps(results, PICKLE_PROTOCOL) + encode_warnings(self.tracebacks, warnings)
        return encode_results(results) + encode_tracebacks(self.tracebacks)

    def query_results(
        self, packet: bytes, budget: ResultSizeBudget | None = None, keep: Callable[[Any], Any] = UncopiedResult
    ) -> list[Any]:
        """Run a packet of queries until the ``budget`` is exhausted. Without one, ``keep`` gets non-plain results."""
        CURRENT.rows = rows = self.rows
        try:
            if self.guard is None or self._fenced:  # the guard would bind the object's own methods again
                return self._run_queries(budget, keep, packet)
            QUERY_TIME.clock, QUERY_TIME.reading = self.query_clock, 0
            try:
                return self.guard.run_queries(partial(self._run_queries, budget, keep), packet)
            finally:
                QUERY_TIME.clock = None
        finally:
            if rows.fault is not None:
                raise rows.fault

    def _run_guards(self, calls: list[Call]) -> list[Any]:
        """Like `query_results`, for calls that are decoded once and run many times."""

        def run(_: bytes) -> list[Any]:
            return self._run(self._queries, calls, bool, [])

        CURRENT.rows, QUERY_TIME.clock, QUERY_TIME.reading = self.rows, self.query_clock, 0
        packet = msgspec.msgpack.encode([None] * len(calls))  # only its length matters
        try:
            return run(packet) if self.guard is None or self._fenced else self.guard.run_queries(run, packet)
        finally:
            QUERY_TIME.clock = None
            self.rows.raise_fault()

    def _run_queries(self, budget: ResultSizeBudget | None, keep: Callable[[Any], Any], packet: bytes) -> list[Any]:
        calls = self.decode_packet_calls(packet)
        results: list[Any] = []
        if budget is None:
            return self._run(self._queries, calls, keep, results)
        affordable = calls if len(calls) <= CALLS_PER_SIZE_CHECK else budget.take(calls, results)
        return self._run(self._queries, affordable, budget.freeze, results)

    def decode_packet_calls(self, packet: bytes) -> list[Any]:
        """Return the calls in a packet. Raise `Elsewhere` if another shard owns any of their keys."""
        try:
            calls = decode_calls(packet) if len(packet) <= LARGE_BYTES else [*map(decode_call_view, view_calls(packet))]
        except (UnicodeDecodeError, RecursionError) as error:
            raise msgspec.DecodeError(str(error)) from error
        if self.services.shard.owned_slots is not None:
            held = keys() if (keys := getattr(self._object, "__rayraft_keys__", None)) is not None else ()
            held = () if type(held) is DiskDict else held  # a lookup on disk is slower than hashing to slots
            self.services.shard.check_ownership(
                calls, self._key_argument_positions, self.instance.routes, self.instance.loaded_class.names, held
            )
        return calls

    def reject_unloadable_calls(self, packet: bytes) -> bytes:
        """Return the encoded calls to log, replacing each call that this node cannot unpickle with a rejection."""
        try:
            calls: list[Any] = [*view_calls(packet)]
        except msgspec.DecodeError:  # `apply` reports this to the caller
            return packet
        refused = False
        for number, call in enumerate(calls):
            try:
                if may_need_unpickling(call):
                    name, args, _ = load_call(decode_call_view(call), self.instance.loaded_class.names)
                    while name in ENVELOPES and args[-1]:
                        name, args, _ = load_call(decode_msgpack_call(args[-1]), self.instance.loaded_class.names)
            except BaseException as error:  # unpickling may raise anything
                calls[number], refused = encode_call(REJECTED_CALL, (rejection_reason(error),), {}), True
        return pack_calls(calls) if refused else packet

    def _run(
        self,
        methods: dict[str, Callable[..., Any]],
        calls: Iterable[Any],
        keep: Callable[[Any], Any],
        results: list[Any],
    ) -> list[Any]:
        """Append the result of each call to ``results``, passing those that are not plain through ``keep``."""
        tracebacks = self.tracebacks = {}
        open_values = self.rows.open_values
        for call in calls:  # the hot loop: keep per-packet work out of it
            try:
                if type(call) is list and call and call[0] in methods:
                    result = methods[call.pop(0)](*call)
                else:
                    name, args, kwargs = self.instance.load_call(call)
                    if name not in methods:
                        raise BadCall(self._unknown_method_message(name))
                    result = methods[name](*args, **kwargs)
                results.append(result if type(result) in PLAIN_TYPES else keep(result))
            except (RowFault, RollbackFailed):
                raise
            except BaseException as error:  # a user's method may raise anything, and the caller receives it
                if isinstance(error, ClassNotLoadable) and methods is self._commands:
                    raise
                where = format_traceback(error) if len(tracebacks) < MAX_TRACEBACKS else ""
                if self.recorder is not None and methods is self._commands:
                    self.recorder.errors.append((self.recorder.commands + len(results), error))
                results.append(Raised.of(error))
                if where:
                    tracebacks[len(results) - 1] = where + format_summary(error, results[-1])
            if open_values:
                self._store_open_values(results)
        return results

    def _store_open_values(self, results: list[Any]) -> None:
        """Store what the last command has changed in place. If that fails, the error replaces the command's result."""
        try:
            self.rows.store_open_values()
        except RowFault:
            raise
        except BaseException as error:
            if self.recorder is not None:
                self.recorder.errors.append((self.recorder.commands + len(results) - 1, error))
            results[-1] = Raised.of(error)

    def _unknown_method_message(self, name: str) -> str:
        text = f"{self.cls.__name__} has no command or query {name!r}"
        if self.version:
            kinds = {True: "a command", False: "a query"}
            known = ", ".join(
                f"{method} ({kinds[mark.is_command]})" for method, mark in sorted(self.instance.marks.items())
            )
            text += f". The class was upgraded and now has: {known}. Reconnect to get a handle with these methods"
        return text

    # --- internal commands --------------------------------------------------------------------------------------------

    def _run_broadcast_query(self, last: int, call: bytes) -> Any:
        """Run a query addressed to all shards, or to this shard only, if this shard has never been resharded."""
        name, args, kwargs = self.instance.load_call(decode_msgpack_call(call))
        if name not in self._queries:
            raise BadCall(self._unknown_method_message(name))
        return self._queries[name](*args, **kwargs)

    def _call_fenced(self, fence: str, token: int, call: bytes) -> Any:
        """Run a command unless the group has seen a newer fencing token for the lock ``fence``."""
        name, args, kwargs = self._admit_enclosed_call(call, (fence, token))
        return self._commands[name](*args, **kwargs)

    def _admit_enclosed_call(self, encoded: bytes, fence: tuple[str, int] | None = None) -> Call:
        """Return the user's command in an envelope. Raise BadCall if there is none, or StaleFence."""
        call = self.instance.load_call(decode_msgpack_call(encoded))
        if call.method == FENCED_CALL_METHOD and fence is None:
            return self._admit_enclosed_call(call.args[2], call.args[:2])
        if call.method not in self.instance.marks or call.method not in self._commands:
            raise BadCall(self._unknown_method_message(call.method))
        if fence is not None:
            self.services.check_fence(*fence)
        return call

    def _run_command(self, call: Call) -> Any:
        return self._commands[call.method](*call.args, **call.kwargs)

    def _record_timer_error(self, error: BaseException) -> None:
        if self.recorder is not None:
            self.recorder.errors.append((TIMER_POSITION, error))

    # --- snapshots and digests ----------------------------------------------------------------------------------------

    def save(self, stream: BinaryIO) -> None:
        """Write the whole state, except for the rows that are in the engine. This may run in a forked child."""
        with self._reading_state():
            self.snapshots.save(stream)

    def _reading_state(self) -> UserCall:
        """Wait for a slow query, which may have changes to undo. Reading the state then calls the user's hooks."""
        if self.slow_query is not None:
            self.slow_query.join()
        return UserCall()

    def restore(self, stream: BinaryIO) -> None:
        """Replace the state with the result of `save`. The engine must already have the rows from that moment."""
        self.snapshots.restore(stream)

    def attribute_digests(self) -> dict[str, bytes]:
        return attribute_digests(getattr(self.cls, DIGEST_HOOK, object_state)(self.instance.obj))

    def digest(self, stand_in: Callable[[Any], Any] | None = None) -> bytes:
        """Return a hash of the state. Logs contain these, and those of rayraft's own classes must never change."""
        with self._reading_state():
            self.rows.raise_fault()
            state = None if self.instance.is_blank else getattr(self.cls, DIGEST_HOOK, object_state)(self.instance.obj)
            used = self.services.summary()
            hashed = (*self.instance.last_upgrade, *used, state) if self.version or used else state
            return digest_of(hashed, stand_in or (None if self.guard is None else state_content))
