"""Run an instance of a user's plain class as a state machine."""

from __future__ import annotations

import logging
import os
import pickle
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, BinaryIO

import cloudpickle
import msgspec

from rayraft.errors import ArchiveFenced, BadCall, BadConfiguration, ClassNotLoadable, RayraftError, UpgradeFailed
from rayraft.machine.api.context import APPLY_CONTEXT, QUERY_TIME
from rayraft.machine.api.decorators import Mark as Mark  # stored classes find these three here
from rayraft.machine.api.decorators import command as command
from rayraft.machine.api.decorators import command_flags, marked_methods, method_route
from rayraft.machine.api.decorators import query as query
from rayraft.machine.api.services import Services, WithServices
from rayraft.machine.calls import (
    FENCED_CALL_METHOD,
    REJECTED_CALL,
    Call,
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
    load_call,
    may_need_unpickling,
)
from rayraft.machine.checks.query_guard import QueryGuard, attribute_digests
from rayraft.machine.code.canonical import dry_run
from rayraft.machine.code.class_state import ClassState, WithClassState
from rayraft.machine.code.classes import (
    LoadedClass,
    Upgraded,
    load_class,
    not_loadable_error,
    shipped_sources,
    unpack_class,
)
from rayraft.machine.code.compatibility import CompatibilityCheck, visit_objects
from rayraft.machine.code.migration import MIGRATE_HOOK, check_state_is_readable, migrate
from rayraft.machine.code.modules import unpack_sources
from rayraft.machine.code.purpose import Purpose
from rayraft.machine.code.successors import StoredClasses, list_stored_classes
from rayraft.machine.disk.disk_dict import DiskDict, check_class_attributes, has_disk_dict_in_memory
from rayraft.machine.disk.rows import CURRENT, RowFault, RowStore, SavedRows, current_rows
from rayraft.machine.disk.tables import loading_state
from rayraft.machine.hashing.content import content_of
from rayraft.machine.hashing.digest import DIGEST_HOOK, digest_of
from rayraft.machine.outcomes import TIMER_POSITION, OutcomeRecorder
from rayraft.machine.paused_runs import COUNT_PAUSED_RUNS, bind_pause_commands, count_paused_runs, is_coordinator
from rayraft.machine.pickling.arguments import PICKLE_PROTOCOL, PLAIN_TYPES, SealedArguments, sealed_arguments
from rayraft.machine.pickling.fidelity.identity import Owner
from rayraft.machine.pickling.fidelity.losses import LossLog
from rayraft.machine.pickling.recursion import (
    dump,
    dump_object,
    dumps,
    has_deep_stack,
    is_recursion_error,
    with_deep_stack,
)
from rayraft.machine.pickling.state import RollbackFailed, added_attributes, object_state
from rayraft.machine.pickling.unpicklable import explain_pickle_error
from rayraft.machine.pickling.unpickling import (
    ShippedClasses,
    class_ids_in_pickle,
    class_names_in_pickle,
    load_object,
    load_with_class_mapping,
)
from rayraft.machine.sharding import commands as shard_commands
from rayraft.machine.sharding.attributes.commands import AttributeCommands
from rayraft.machine.sharding.attributes.reloading import ObjectReloader
from rayraft.machine.sharding.moves.commands import READ_PAGE, Mover
from rayraft.machine.sharding.moves.strays import initial_row_digests
from rayraft.machine.sharding.rollout import Rollout, check_rollout, record_upgrade, rollout_of
from rayraft.machine.sharding.shard import BROADCAST_CALL, STALE_BROADCAST_CALL, raise_wrong_shard
from rayraft.machine.user_code import UserCall
from rayraft.machine.wire.large_results import CALLS_PER_SIZE_CHECK, ResultSizeBudget, UncopiedResult
from rayraft.machine.wire.requests import ROLLBACK_RULES, pack_calls, view_calls
from rayraft.util.buffers import LARGE_BYTES

log = logging.getLogger("rayraft")
# Internal commands. User commands cannot start with an underscore.
UPGRADE_COMMAND = "__rayraft_upgrade__"  # replaces the class
FIRE_TIMER_COMMAND = "__rayraft_later__"  # runs a scheduled call that is due
MAX_TRACEBACKS = 16  # errors per packet that include a traceback
_NOT_UPGRADED = Upgraded(0, b"")
_BLANK_KEY = "blank"  # marks the snapshot of a machine without a state, such as a witness


class ObjectMachine:
    """The state machine: holds one instance of a user's class and calls its marked methods.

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
        self._initial_class = LoadedClass(cls, ShippedClasses() if names is None else names)
        self._class_state_by_class: dict[type, ClassState] = {}
        self.tracebacks: dict[int, str] = {}  # by call index in the last packet; not stored, since they may differ
        self._commands: dict[str, Callable[..., Any]] = {}
        self._queries: dict[str, Callable[..., Any]] = {}
        self.guard: QueryGuard | None = None
        self.recorder: OutcomeRecorder | None = None
        self.query_clock: Callable[[], int] | None = None
        self.slow_query: UserCall | None = None
        self.losses = LossLog()
        self.rows = RowStore()
        self.services = Services(self.rows)
        self._fenced = ""  # why the object's own methods must not run
        self._use_class(self._initial_class, _NOT_UPGRADED)
        self._constructor = partial(cls, *args, **(kwargs or {}))
        self._initial_rows: list[bytes] | None = None
        self.mover = Mover(self.services, self.rows, self.initial_rows, ObjectReloader(self._roll_back_to))
        self.attributes = AttributeCommands(self)
        self.is_blank = True
        self._object: Any = None
        if not blank:
            self.construct()

    def construct(self) -> None:
        """Run ``__init__``, unless there already is a state."""
        if not self.is_blank:
            return
        with APPLY_CONTEXT.during_init(), self.rows.writable():
            self._object = self._constructor()
            self._move_disk_dicts_to_disk()
        self._initial_rows, self.is_blank = initial_row_digests(self._object), False
        self._bind_methods()

    def initial_rows(self) -> list[bytes]:
        """Return the `initial_row_digests`. If an earlier version did not store them, use a scratch object."""
        if self.services.initial_rows is not None:
            return self.services.initial_rows
        if self._initial_rows is None:
            services, APPLY_CONTEXT.services = APPLY_CONTEXT.services, None
            with suppress(Exception), APPLY_CONTEXT.during_init(), RowStore().writable():
                self._initial_rows = initial_row_digests(self._constructor())
            APPLY_CONTEXT.services = services
        return self._initial_rows or []

    def _move_disk_dicts_to_disk(self) -> None:
        """Reload the state if it has a DiskDict from an argument or a default, as a node that restores it would."""
        if has_disk_dict_in_memory(lambda: (object_state(self._object), added_attributes(self._object))):
            self.rows.store_open_values()
            self._object = load_object(self.cls, dump_object(self._object))

    @property
    def cls(self) -> type:
        return self._loaded_class.cls

    @property
    def loaded_class(self) -> LoadedClass:
        return self._loaded_class

    @property
    def version(self) -> int:
        """The number of upgrades that led to the current class."""
        return self._last_upgrade.version

    @property
    def upgraded_class(self) -> bytes:
        """The packed class from the last upgrade, or empty if there was none."""
        return self._last_upgrade.packed

    @property
    def methods(self) -> dict[str, bool]:
        """A map from the name of each marked method to whether it is a command."""
        return command_flags(self._marked_methods)

    @property
    def sealed(self) -> SealedArguments:
        return sealed_arguments(self.cls)

    def _use_class(self, loaded: LoadedClass, upgraded: Upgraded) -> None:
        self._marked_methods = marked_methods(loaded.cls)
        self.has_bulk_commands = is_coordinator(loaded.cls)
        # The route of each method, for a sharded object.
        self.routes = {
            name: route for name, mark in self._marked_methods.items() if (route := method_route(mark)) is not None
        }
        self._key_argument_positions = {name: route.key_position for name, route in self.routes.items() if route.key}
        ours = loaded.cls.__module__.startswith("rayraft.")  # rayraft's own queries never mutate the object
        self._class_state = self._class_state_by_class.setdefault(loaded.cls, ClassState(loaded.cls, empty=ours))
        self.guard = None if ours else QueryGuard(loaded, self._queries, self._undo_query)
        self._loaded_class = loaded
        self._last_upgrade = upgraded

    def _bind_methods(self) -> None:
        """Bind the command and query tables to the object in place, so calls after a rollback see the new object."""
        self.services.owner = self._object
        self._commands.clear()
        self._queries.clear()
        self._commands |= self.mover.bind(self._object, self._loaded_class.names)
        for name, mark in self._marked_methods.items():
            if not mark.is_command:
                self._queries[name] = getattr(self._object, name)
            elif mark.atomic:
                self._commands[name] = partial(self._run_atomic, name)
            else:
                self._commands[name] = self.mover.command(name, self.routes.get(name))
        self._queries |= {
            STALE_BROADCAST_CALL: raise_wrong_shard,
            BROADCAST_CALL: self._run_broadcast_query,
            **shard_commands.bind_shard_queries(self.services),
            READ_PAGE: self.mover.read_page,
            **self.attributes.queries,
            COUNT_PAUSED_RUNS: partial(count_paused_runs, self._object),
        }
        self._commands |= {
            UPGRADE_COMMAND: self._upgrade,
            FIRE_TIMER_COMMAND: self._fire_timer,
            FENCED_CALL_METHOD: self._call_fenced,
            REJECTED_CALL: lambda why: Raised.of(BadCall(why)),
            STALE_BROADCAST_CALL: raise_wrong_shard,
            **shard_commands.bind_shard_commands(self.services, self.rows, self._object, self._loaded_class.names),
            **self.attributes.commands,
            **bind_pause_commands(self._object),
        }
        if self.guard is not None:
            self.guard.bind(self._object)
        if self._fenced:
            for name, mark in self._marked_methods.items():
                (self._commands if mark.is_command else self._queries)[name] = self._raise_fenced

    def reject_calls(self, fenced: str) -> None:
        """Make the object's commands and queries raise ArchiveFenced with this message, or with "" run again."""
        if fenced != self._fenced:
            self._fenced = fenced
            self._bind_methods()

    def _raise_fenced(self, /, *args: Any, **kwargs: Any) -> None:
        raise ArchiveFenced(self._fenced)

    def _run_atomic(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return self.atomically(partial(self.mover.command(name, self.routes.get(name)), *args, **kwargs))

    def atomically(self, action: Callable[[], Any]) -> Any:
        """Run part of a command, and roll it back if it raises."""
        before, checkpoint = dump_object(self._object), self.services.checkpoint()
        try:
            with self.rows.transaction():
                return action()
        except BaseException:
            try:
                self._roll_back_to(before)
            except Exception as error:
                if APPLY_CONTEXT.predates(ROLLBACK_RULES):
                    raise
                raise RollbackFailed(
                    f"an atomic command or a merge hook of {self.cls.__name__} cannot be rolled back, because the "
                    f"state cannot be unpickled ({type(error).__name__}: {error}). The node restarts to discard the "
                    "command's changes. If the group gets stuck, run `rayraft skip NAME`, then remove that value or "
                    "fix its class"
                ) from error
            self.services.roll_back(checkpoint)
            raise

    def _roll_back_to(self, pickled_state: bytes) -> None:
        """Replace the object with one from `dump_object`. The rows must be the same as they were then."""
        with self.rows.writable():
            self._replace_object(load_object(self.cls, pickled_state))

    def _undo_query(self, pickled_state: bytes) -> None:
        with self.rows.writable(), loading_state(self.rows):
            self._roll_back_to(pickled_state)

    def apply(self, packet: bytes) -> bytes:
        """Run a packet of commands and return the encoded results and errors. Raise msgspec.DecodeError if
        malformed.
        """
        if self.guard is not None:
            self.guard.invalidate()
        APPLY_CONTEXT.services = services = self.services
        CURRENT.rows = rows = self.rows
        rows.is_writable = True
        try:
            results = self._run(self._commands, self.decode_packet_calls(packet), freeze_result, [])
            if self.recorder is not None:
                self.recorder.commands += len(results)
            return encode_results(results)
        finally:
            APPLY_CONTEXT.services, rows.is_writable = None, False
            if rows.open_values:  # from the arguments of a packet that was rejected
                rows.open_values.clear()
            if rows.fault is not None:
                raise rows.fault
            if services.feed.events:
                services.feed.trim()

    def query(self, packet: bytes, budget: ResultSizeBudget | None = None) -> bytes:
        """Run a packet of queries and return the encoded results. Raise ResultsTooLarge beyond the ``budget``."""
        results = self.query_results(packet, budget, freeze_result)
        if budget is not None:
            budget.check(results)
        if self.guard is not None and self.guard.warnings:
            return pickle.dumps(results, PICKLE_PROTOCOL) + encode_warnings(
                self.tracebacks, self.guard.warnings.values()
            )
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
                calls, self._key_argument_positions, self.routes, self._loaded_class.names, held
            )
        return calls

    def _load_call(self, item: Any) -> Call:
        """Unpickle a call. Raise BadCall for a query, or ClassNotLoadable for a command that the leader could load."""
        purpose = Purpose.QUERY if APPLY_CONTEXT.services is None else APPLY_CONTEXT.command_purpose
        try:
            return load_call(item, self._loaded_class.names, purpose)
        except BaseException as error:  # unpickling may raise anything
            if purpose is Purpose.QUERY:
                raise BadCall(_rejection_reason(error)) from None
            if isinstance(error, (BadCall, ClassNotLoadable)):  # these do not depend on the node
                raise
            if not (isinstance(error, Exception) and APPLY_CONTEXT.leader_validated_calls):
                raise
            raise not_loadable_error(
                f"the arguments of a command for {self.cls.__name__} cannot be unpickled", error
            ) from error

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
                    name, args, _ = load_call(decode_call_view(call), self._loaded_class.names)
                    if name == FENCED_CALL_METHOD:
                        load_call(decode_msgpack_call(args[2]), self._loaded_class.names)
            except BaseException as error:  # unpickling may raise anything
                calls[number], refused = encode_call(REJECTED_CALL, (_rejection_reason(error),), {}), True
        return pack_calls(calls) if refused else packet

    def encode_timer_call(self, number: int) -> bytes:
        """Return the command that fires timer ``number``, including the error if its call cannot be unpickled."""
        try:
            load_call(decode_msgpack_call(self.services.timers.pending_calls[number].call), self._loaded_class.names)
        except BaseException as error:  # unpickling may raise anything
            return encode_call(FIRE_TIMER_COMMAND, (number, _rejection_reason(error)), {})
        return encode_call(FIRE_TIMER_COMMAND, (number,), {})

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
                    name, args, kwargs = self._load_call(call)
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
                f"{method} ({kinds[mark.is_command]})" for method, mark in sorted(self._marked_methods.items())
            )
            text += f". The class was upgraded and now has: {known}. Reconnect to get a handle with these methods"
        return text

    # --- internal commands --------------------------------------------------------------------------------------------

    def _fire_timer(self, number: int, refused: str = "") -> None:
        """Run the scheduled call ``number`` unless it was canceled."""
        later = self.services.timers.pop(number)
        if later is None:
            return
        try:
            if refused:
                raise BadCall(refused)
            name, args, kwargs = self._load_call(decode_msgpack_call(later.call))
            try:
                if not self.mover.defers_expiry(name, args):
                    self._run_scheduled(name, partial(self.mover.command(name, None), *args, **kwargs))
            finally:
                self.rows.store_open_values()
        except (ClassNotLoadable, RowFault, RollbackFailed):
            raise
        except BaseException as error:  # there is no caller to receive it
            if self.recorder is not None:
                self.recorder.errors.append((TIMER_POSITION, error))
            text = "the call of %s.%s scheduled by rayraft.after raised %s: %s"
            log.warning(text, self.cls.__name__, later.method, type(error).__name__, error)

    def _run_scheduled(self, name: str, call: Callable[[], Any]) -> None:
        mark = self._marked_methods.get(name)
        if mark is not None and mark.atomic and not APPLY_CONTEXT.predates(ROLLBACK_RULES):
            self.atomically(call)
        else:
            call()

    def _run_broadcast_query(self, last: int, call: bytes) -> Any:
        """Run a query addressed to all shards, or to this shard only, if this shard has never been resharded."""
        name, args, kwargs = self._load_call(decode_msgpack_call(call))
        if name not in self._queries:
            raise BadCall(self._unknown_method_message(name))
        return self._queries[name](*args, **kwargs)

    def _call_fenced(self, fence: str, token: int, call: bytes) -> Any:
        """Run a command unless the group has seen a newer fencing token for the lock ``fence``."""
        name, args, kwargs = self._load_call(decode_msgpack_call(call))
        if name not in self._marked_methods or name not in self._commands:
            raise BadCall(self._unknown_method_message(name))
        self.services.check_fence(fence, token)
        return self._commands[name](*args, **kwargs)

    # --- upgrades -----------------------------------------------------------------------------------------------------

    def _upgrade(self, replaces: int, packed: bytes, recheck: bool = False) -> int:
        """Migrate the object to the class in ``packed`` and return the new version.

        With ``recheck``, refuse if values that were stored after the dry run do not fit. If the class has a rollout,
        that may replace other versions too.
        """
        shard, rollout = self.services.shard, self._rollout(packed)
        if rollout is not None:
            if rollout == rollout_of(self.upgraded_class):
                return self.version
            check_rollout(shard, rollout)
        # A repair always replaces the current version, which may come from an earlier repair of the same command.
        if replaces != self.version and not (rollout and rollout.applies_to(shard.number, self.version)):
            raise UpgradeFailed(
                f"another client upgraded the class concurrently: it is at version {self.version}, not {replaces}. "
                "Nothing was changed. Retry the upgrade if it is still needed"
            )
        self.mover.check_upgrade()
        loaded = self._load_packed_class(packed)
        is_migrated = self._has_migrated(rollout)
        if is_migrated and MIGRATE_HOOK not in vars(loaded.cls):
            raise UpgradeFailed(f"the other shards still need the {MIGRATE_HOOK} that this one has run. Keep it")
        scheduled = self.services.timers.scheduled_methods()
        if missing := sorted(name for name in scheduled if not hasattr(loaded.cls, name)):
            raise UpgradeFailed(
                f"rayraft.after has scheduled calls of {', '.join(missing)}, but the new class has no such method. "
                "Nothing was changed. Keep the method until these calls have run"
            )
        with self.rows.transaction(), self.services.without_owner():
            state = self.pickled_state()
            new, *aliases = migrate(self.cls, state, loaded, self.rows.store_open_values, is_migrated=is_migrated)
            if recheck:
                CompatibilityCheck(self._loaded_class, loaded).recheck_state(object_state(new), state)
            del state
        class_attributes = self._class_state.changed_attributes()
        self._use_class(loaded, Upgraded(rollout.version if rollout else self.version + 1, packed))
        self._class_state.inherit_values(class_attributes)
        self._object = load_object(self.cls, dump_object(new, *aliases)) if aliases else new
        self._move_disk_dicts_to_disk()
        self._bind_methods()
        self.mover.after_upgrade(self.routes)
        record_upgrade(shard, self.version, rollout)
        return self.version

    def adopt(self, loaded: LoadedClass, upgraded: Upgraded, obj: Any) -> None:
        """Replace the class and the object with those that another shard has sent."""
        self._use_class(loaded, upgraded)
        self._replace_object(obj)
        self.mover.after_upgrade(self.routes)

    def _rollout(self, packed: bytes) -> Rollout | None:
        """A client of an earlier release copies the first shard's class to a group that is not yet a shard."""
        return rollout_of(packed) if self.services.shard.initial_shard_count else None

    def _has_migrated(self, rollout: Rollout | None) -> bool:
        has_hook = MIGRATE_HOOK in vars(self.cls)
        return has_hook and rollout is not None and rollout.has_migrated(self.services.shard.number, self.version)

    def pickled_state(self) -> bytes:
        """Return the object's state. Its DiskDicts refer to the rows, which this thread can then read."""
        CURRENT.rows = self.rows
        try:
            return dumps(None) if self.is_blank else dump_object(self._object)
        except Exception as error:
            raise UpgradeFailed(f"the state cannot be serialized, so it cannot be migrated: {error}") from error

    def pickled_timer_calls(self) -> list[tuple[str, bytes]]:
        """Return the method and the call of each pending timer whose arguments may contain objects."""
        return [(later.method, later.call) for later in self.services.timers.calls_with_pickles()]

    def stored_classes(self) -> StoredClasses:
        """Return what a client needs to choose the successors of the stored classes."""
        classes: list[type] = []
        for call in {class_ids_in_pickle(call): call for _, call in self.pickled_timer_calls()}.values():
            with suppress(Exception):  # such a call fails when it is due, with or without an upgrade
                loaded = load_call(decode_msgpack_call(call), self._loaded_class.names)
                visit_objects(loaded[1:], lambda obj: classes.append(obj) if isinstance(obj, type) else None)
        return list_stored_classes(self._loaded_class, classes)

    def dry_run_upgrade(
        self, state: bytes, packed: bytes, rows: RowStore | None = None, calls: list[tuple[str, bytes]] | None = None
    ) -> None:
        """Dry-run an upgrade on this node. Raise UpgradeFailed or ClassNotLoadable.

        With a `RowStore.scratch_copy` and the `pickled_timer_calls` from the same moment as ``state``, this is safe to
        call from any thread.
        """
        with UserCall(), dry_run(), (rows := rows or self.rows.scratch_copy()).writable():
            loaded = self._load_packed_class(packed)
            is_migrated = self._has_migrated(self._rollout(packed))
            new, *_ = migrate(self.cls, state, loaded, rows.store_open_values, is_migrated=is_migrated)
            check = CompatibilityCheck(self._loaded_class, loaded)
            check.check_state(object_state(new), state)
            check.check_scheduled_calls(self.pickled_timer_calls() if calls is None else calls)

    def classes_lost_by_upgrade(self, packed: bytes) -> list[str]:
        """Return the classes of stored objects whose modules were shipped with the old class but not with
        ``packed``.
        """
        old, new = shipped_sources(self.cls), unpack_sources(unpack_class(packed).sources)
        names, stored = self._load_packed_class(packed).names, class_names_in_pickle(self.pickled_state())
        return sorted(".".join(name) for name in stored if name[0] in old.keys() - new.keys() and not names.get(name))

    def _load_packed_class(self, packed: bytes) -> LoadedClass:
        with current_rows(None):  # a DiskDict in a global variable or a default is not part of the state
            loaded = load_class(packed, self._initial_class.cls)
        is_initial = loaded.cls is self._initial_class.cls and not loaded.names.successors
        return replace(self._initial_class, values=loaded.values) if is_initial else loaded

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def save(self, stream: BinaryIO) -> None:
        """Write the whole state, except for the rows that are in the engine. This may run in a forked child."""
        with self._reading_state():
            self._save(stream)

    def _reading_state(self) -> UserCall:
        """Wait for a slow query, which may have changes to undo. Reading the state then calls the user's hooks."""
        if self.slow_query is not None:
            self.slow_query.join()
        return UserCall()

    def _save(self, stream: BinaryIO) -> None:
        if self.is_blank:
            dump(WithServices({_BLANK_KEY: True}, None), stream)
            return
        self.rows.raise_fault()
        if self.rows.in_use:
            dump(self.rows.saved(), stream)
        if self.version:
            cloudpickle.dump(self._last_upgrade, stream)
        try:
            state, class_attributes = object_state(self._object), self._class_state.changed_attributes()
            saved = WithClassState(class_attributes, state) if class_attributes else state
            self.losses.warn(dump(self.services.wrap_for_snapshot(saved), stream, [self._object]), self._object)
        except (OSError, RayraftError, MemoryError):  # caused by the disk or memory, not by the state
            raise
        except Exception as error:
            if is_recursion_error(error) and not has_deep_stack():  # the caller retries in `with_deep_stack`
                raise
            raise TypeError(explain_pickle_error(self._object, error)) from error

    def check_picklable(self) -> None:
        """Raise BadConfiguration if the state cannot be pickled, because no snapshot could ever be saved."""
        try:
            with open(os.devnull, "wb") as sink:
                losses = with_deep_stack(lambda: dump(object_state(self._object), sink, [self._object]))
            self.losses.warn(losses, self._object)
            self.losses.warn_about_omissions(self._object)
        except Exception as error:
            raise BadConfiguration(explain_pickle_error(self._object, error)) from error

    def discard_state(self) -> None:
        """Drop the object, so that the old and new states are never both in memory. `restore` must follow."""
        if not self.is_blank:
            self._replace_object(object.__new__(self.cls))

    def restore(self, stream: BinaryIO) -> None:
        """Replace the state with the result of `save`. The engine must already have the rows from that moment."""
        try:
            with self.rows.writable():
                self.rows.restore(None)
                owner = Owner(self._initial_class.cls)
                first = owner.load(load_with_class_mapping, stream, self._initial_class.names)
                if isinstance(first, SavedRows):
                    self.rows.restore(first)
                with loading_state(self.rows):
                    self._restore(self._load_saved_state(first, stream, owner), owner)
        except (ImportError, AttributeError, MemoryError) as error:
            raise not_loadable_error(f"the stored state of {self.cls.__name__} cannot be unpickled", error) from error
        except (OSError, RayraftError):
            raise
        except Exception as error:
            raise ClassNotLoadable(
                f"the stored state of {self.cls.__name__} cannot be unpickled ({type(error).__name__}: {error}). If "
                "packages have changed, install the previous versions. Otherwise, check that every object in the "
                "state survives pickle.loads(pickle.dumps(...))"
            ) from error

    def trial_load(self, stream: BinaryIO) -> None:
        """Unpickle a state in a forked child. Skip the object's own ``__setstate__``, which may acquire resources."""
        owner = Owner(self._initial_class.cls)
        self.rows.detach_engine()
        with self.rows.writable(), loading_state(self.rows):
            first = owner.load(load_with_class_mapping, stream, self._initial_class.names)
            self._load_saved_state(first, stream, owner)

    def _load_saved_state(self, first: Any, stream: BinaryIO, owner: Owner) -> Any:
        """Switch to the class of a snapshot whose first pickle is ``first``, and return its state."""
        if isinstance(first, SavedRows):
            first = owner.load(load_with_class_mapping, stream, self._initial_class.names)
        upgraded = first if isinstance(first, Upgraded) else _NOT_UPGRADED
        if upgraded != self._last_upgrade:
            self._use_class(
                self._load_packed_class(upgraded.packed) if upgraded.version else self._initial_class, upgraded
            )
        owner.cls = self.cls
        return owner.load(load_with_class_mapping, stream, self._loaded_class.names) if upgraded.version else first

    def _restore(self, saved: Any, owner: Owner) -> None:
        self.is_blank = isinstance(saved, WithServices) and _BLANK_KEY in saved.used
        if self.is_blank:
            return
        saved = self.services.unwrap_snapshot(saved)
        generators = self.services.generators.saved()
        attributes, state = saved if isinstance(saved, WithClassState) else ({}, saved)
        check_state_is_readable(self.cls, state, ClassNotLoadable)
        self._class_state.restore_attributes(attributes)
        self._replace_object(owner.build(state))
        self.services.generators.restore(generators)  # ``__setstate__`` may have drawn from them

    def _replace_object(self, obj: Any) -> None:
        """Replace the object with a new one. Reusing the old one would keep stale attributes."""
        self._object = obj
        self._bind_methods()

    def attribute_digests(self) -> dict[str, bytes]:
        return attribute_digests(getattr(self.cls, DIGEST_HOOK, object_state)(self._object))

    def digest(self, stand_in: Callable[[Any], Any] | None = None) -> bytes:
        """Return a hash of the state. Logs contain these, and those of rayraft's own classes must never change."""
        with self._reading_state():
            self.rows.raise_fault()
            state = None if self.is_blank else getattr(self.cls, DIGEST_HOOK, object_state)(self._object)
            used = self.services.summary()
            hashed = (*self._last_upgrade, *used, state) if self.version or used else state
            return digest_of(hashed, stand_in or (None if self.guard is None else content_of))


def _rejection_reason(error: BaseException) -> str:
    if isinstance(error, BadCall):
        return str(error)
    return (
        f"an argument cannot be unpickled on the nodes ({type(error).__name__}: {error}). Install its dependencies "
        "on their machines, or pass plain values. The call had no effect"
    )
