"""One shard's view of a sharded object: the slots that it owns, and its latest move."""

import functools
from collections.abc import Container, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from rayraft.errors import BadCall, ClassNotLoadable
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.api.change_feed import Poll
from rayraft.machine.calls import (
    BROADCAST_CALL,
    FENCED_CALL_METHOD,
    KEYED_CALL_METHOD,
    Call,
    decode_call_view,
    decode_msgpack_call,
    load_call,
)
from rayraft.machine.code.classes import not_loadable_error
from rayraft.machine.code.former_names import ModuleAndName
from rayraft.machine.sharding.moves.state import MoveState
from rayraft.machine.sharding.routes import (
    HASH_SLOT_COUNT,
    MODIFY_COMMAND,
    Route,
    find_route,
    hash_tag,
    initial_shard_for_slot,
    lookup_by_key_slot,
    slot_for_key,
)
from rayraft.machine.streamed_queries import STREAMED_QUERY
from rayraft.machine.wire.requests import ACTOR_RULES, MODIFY_RULES, STREAMED_QUERY_RULES

if TYPE_CHECKING:
    from rayraft.machine.formats.moves import SlotIndex

THIS_SHARD_ONLY: Final = -1  # as the move number: run the call on whichever keys this shard owns
STALE_BROADCAST_CALL: Final = "__rayraft_late__"  # replaces a broadcast call if keys have moved since it was routed
FOREIGN_KEY_REASON: Final = (
    "this command was sent to one shard, but has a key of another, so it was refused. Connect to the whole object, by "
    "its name without '#' and the number"
)


class Elsewhere(Exception):
    """A packet has a call for keys that this shard does not own. Nothing was applied.

    Replies contain pickles of this exception, so it must keep its name and module.
    """


def raise_wrong_shard() -> None:
    raise Elsewhere


def encode_broadcast(call: bytes, last: int) -> bytes:
    """Wrap an encoded call for all shards. A shard runs it only if its latest key migration is number ``last``."""
    return msgspec.msgpack.encode((BROADCAST_CALL, last, call)) if last else call


@functools.cache
def _initial_slots(number: int, shards: int) -> bytes:
    """Return, for each slot, whether this shard owns it before any move."""
    return bytes(initial_shard_for_slot(slot, shards) == number for slot in range(HASH_SLOT_COUNT))


class ExportedSlotData(NamedTuple):
    """The pickled keys and values that resharding removed from this shard."""

    move_number: int
    pickled_data: bytes


class Shard:
    """The keys that this group owns in a sharded object.

    1. At any time, each slot belongs to one shard or is in transit between two.
    2. Before its first move, a shard owns the slots implied by its number, and ``owned`` is None.
    3. Moves are numbered and never overlap. A shard takes part in each move once, so repeated commands change nothing.
    4. A packet is applied or rejected as a whole.
    """

    __slots__ = (
        "fragments",
        "holds",
        "ids",
        "index",
        "initial_shard_count",
        "is_resharding",
        "last_export",
        "last_move",
        "manifest",
        "move",
        "number",
        "owned_slots",
        "per_key_attributes",
        "request",
        "row_index",
        "split_attributes",
        "stray_write",
        "table",
        "trimmed_version",
        "unmerged",
        "vacant_since",
    )

    def __init__(self, stored: Mapping[str, Any] = {}) -> None:
        self.number: int = stored.get("number", 0)
        # The shard count at bootstrap; 0 if the object is not sharded.
        self.initial_shard_count: int = stored.get("of", 0)
        self.last_move: int = stored.get("last", 0)  # the last move that involved this shard
        self.owned_slots = bytearray(stored["owned"]) if "owned" in stored else None
        self.move = MoveState(**stored["move"]) if "move" in stored else None
        self.is_resharding: bool = stored.get("resharding", False)
        self.fragments: dict[int, dict[int, bytes]] = stored.get("fragments", {})  # of pages, by checksum and position
        # A `StrayWrite`. Nodes need not agree on it, because earlier versions found some by sampling.
        self.stray_write: tuple[Any, ...] | None = stored.get("stray")
        # Those outside `by_key` that commands of the current class have indexed with their routing key, under 3.0.
        self.per_key_attributes: list[str] = list(stored.get("per_key", ()))
        # Those that keyed commands of the current class have changed, and that its split hook names.
        self.split_attributes: list[str] = list(stored.get("split", ()))
        self.row_index: Any = None  # a `RowIndex`, during a reshard
        # The routing table (`rayraft.machine.sharding.routing_table`); first shard only.
        self.table: bytes = stored.get("table", b"")
        self.manifest: bytes = stored.get("manifest", b"")  # an encoded `ObjectManifest`; first shard only
        self.request: bytes = stored.get("request", b"")  # an encoded `ReshardRequest`; first shard only
        self.holds: dict[str, int] = stored.get("holds", {})  # the log time at which each expires; first shard only
        self.ids: tuple[str, ...] = tuple(stored.get("ids", ()))  # the object's and this shard's, or neither
        # The table version at which it was seeded or drained; 0 once it serves keys.
        self.vacant_since: int = stored.get("vacant", 0)
        self.unmerged: dict[int, bytes] = stored.get("unmerged", {})  # the attributes of drained shards, by move
        # The class version at which it last dropped the other shards' initial rows, if it ever has.
        self.trimmed_version: int | None = stored.get("trimmed")
        # For the moves of older versions (`rayraft.machine.sharding.commands`).
        self.last_export = ExportedSlotData(*stored["left"]) if "left" in stored else None
        self.index: SlotIndex | None = None

    def to_snapshot(self) -> dict[str, Any]:
        """Return the state to store in a snapshot."""
        state: dict[str, Any] = self.summary()
        if self.last_export is not None:
            state["left"] = tuple(self.last_export)
        if self.move is not None:
            state["move"] = msgspec.structs.asdict(self.move)
        if self.trimmed_version is not None:
            state["trimmed"] = self.trimmed_version
        optional: dict[str, Any] = {"table": self.table, "fragments": self.fragments, "stray": self.stray_write}
        optional |= {"request": self.request, "holds": self.holds, "per_key": self.per_key_attributes}
        optional["split"] = self.split_attributes
        return state | {name: value for name, value in optional.items() if value}

    def summary(self) -> dict[str, Any]:
        """Return the state that is equal on all nodes. Exported data is omitted because its pickles may differ."""
        if not self.initial_shard_count and not self.ids:
            return {}
        summary: dict[str, Any] = {"number": self.number, "of": self.initial_shard_count}
        if self.owned_slots is not None:
            summary |= {"last": self.last_move, "owned": bytes(self.owned_slots)}
        if self.move is not None:
            summary["move"] = self.move.number, self.move.phase
        if self.is_resharding:
            summary["resharding"] = True
        if self.vacant_since:
            summary["vacant"] = self.vacant_since
        if self.unmerged:
            summary["unmerged"] = self.unmerged
        if self.ids:
            summary["ids"] = self.ids
        if self.manifest:
            summary["manifest"] = self.manifest
        return summary

    def assign(self, number: int, of: int, *, empty: bool = False) -> None:
        """Set the shard number unless it is already set. An ``empty`` shard starts without slots."""
        if not self.initial_shard_count:
            self.number, self.initial_shard_count = number, of
            self.owned_slots = bytearray(HASH_SLOT_COUNT) if empty else None

    # --- moves --------------------------------------------------------------------------------------------------------

    def begin_move(self, move: int) -> bool:
        """Start a migration of keys between shards. Return False if this shard has already taken part in it."""
        if not self.initial_shard_count:
            raise BadCall("this group is not a shard of a sharded object")
        if move <= self.last_move:
            return False
        self.track_ownership()
        return True

    def track_ownership(self) -> None:
        """Start storing the owned slots, and checking the keys of queries too."""
        if self.owned_slots is None:
            self.owned_slots = bytearray(_initial_slots(self.number, self.initial_shard_count))

    def set_ownership(self, slots: Iterable[int], is_owned: bool) -> None:
        assert self.owned_slots is not None
        for slot in slots:
            self.owned_slots[slot] = is_owned
        if is_owned:
            self.vacant_since = 0

    def owns(self, slot: int) -> bool:
        return slot >= 0 and self.owned_slots is not None and bool(self.owned_slots[slot])

    def serves(self, slot: int) -> bool:
        """Like `owns`, but also before the first move."""
        if self.owned_slots is None:
            return initial_shard_for_slot(slot, self.initial_shard_count) == self.number
        return self.owns(slot)

    @property
    def owns_every_key(self) -> bool:
        """Whether this is the object's only group, and no reshard is about to change that."""
        if self.owned_slots is None:
            return self.initial_shard_count <= 1
        return not self.is_resharding and False not in self.owned_slots

    def is_moving(self, slot: int) -> bool:
        """Return whether a slot is on its way to or from this shard."""
        return self.move is not None and slot in self.move.slots

    @property
    def phase(self) -> str:
        """The phase of the last move, or an empty string if there was none or an older version made it."""
        return self.move.phase if self.move is not None and self.move.number == self.last_move else ""

    def take_fragments(self, checksum: int) -> bytes:
        return b"".join(data for _, data in sorted(self.fragments.pop(checksum, {}).items()))

    def owns_polled_topics(self, poll: Poll) -> bool:
        """Return whether this shard publishes the changes for the poll's key or prefix."""
        if poll.topic.startswith("@"):
            return True
        if poll.exact or hash_tag(poll.topic):
            return self.owned_slots is None or bool(self.owned_slots[slot_for_key(poll.topic)])
        return not poll.whole or (
            self.initial_shard_count <= 1 if self.owned_slots is None else False not in self.owned_slots
        )

    # --- calls --------------------------------------------------------------------------------------------------------

    def check_ownership(
        self,
        calls: list[Any],
        positions: Mapping[str, int],
        routes: Mapping[str, Route],
        names: Mapping[ModuleAndName, type],
        held: Container[Any],
        *,
        is_logged: bool = False,
    ) -> None:
        """Raise `Elsewhere` unless this shard owns all keys in a packet. Unwrap broadcast calls in place.

        ``positions`` maps each single-key method to its `Route.key_position`. Outside a reshard, ``held`` is a subset
        of the keys that this shard owns.

        A call that this node cannot unpickle has unknown keys, and normally stops the node when it runs. After a
        streamed query it may never run, so if the packet ``is_logged``, this raises ClassNotLoadable at once.
        """
        try:
            keys = [call[positions[call[0]]] for call in calls]
        except IndexError, KeyError, TypeError:  # a call is pickled or does not have exactly one key
            keys = []
            must_load = False
            for number, call in enumerate(calls):
                method = call[0] if type(call) is list and len(call) > 1 else ""
                if 0 < (position := positions.get(method, 0)) < len(call):
                    keys.append(call[position])
                elif method == BROADCAST_CALL:
                    self._note_call_without_keys()
                    calls[number] = (
                        decode_msgpack_call(call[2])
                        if call[1] in (self.last_move, THIS_SHARD_ONLY)
                        else [STALE_BROADCAST_CALL]
                    )
                elif method == STREAMED_QUERY:  # it checks its own key when it runs
                    must_load = is_logged and not APPLY_CONTEXT.entry_predates(STREAMED_QUERY_RULES)
                else:
                    keys += self._decode_keys(calls, number, routes, names, must_load=must_load)
        is_idle = self.index is None and self.row_index is None and not self.is_resharding
        try:
            if is_idle and all(map(held.__contains__, keys)):  # three times faster than hashing to slots
                return
        except TypeError:  # the method will reject such a key
            pass
        owned = self.owned_slots or _initial_slots(self.number, self.initial_shard_count)
        try:
            ownership = lookup_by_key_slot(keys, owned)
        except BadCall:  # the method will reject such a key
            keys = [key for key in keys if isinstance(key, (str, bytes, int))]
            ownership = lookup_by_key_slot(keys, owned)
        if False in ownership:
            raise Elsewhere
        if self.row_index is not None:
            self.row_index.touch(keys)
        if self.index is not None:
            for key in keys:
                self.index.add(slot_for_key(key), key)

    def _decode_keys(
        self,
        calls: list[Any],
        number: int,
        routes: Mapping[str, Route],
        names: Mapping[ModuleAndName, type],
        *,
        must_load: bool,
    ) -> list[Any]:
        """Return the keys of a pickled or multi-key call, and leave the decoded call in ``calls``."""
        unshipped: list[ModuleAndName] = []
        load = _load_validated_call if must_load else load_call
        try:
            call = load(calls[number], names, unshipped=unshipped)
            if not unshipped:  # otherwise it updates these classes, which must wait until it runs
                calls[number] = call
            if call.method == KEYED_CALL_METHOD and not APPLY_CONTEXT.predates(ACTOR_RULES):
                call = load(decode_call_view(call.args[-1]), names)
            if call.method == FENCED_CALL_METHOD:
                call = load(decode_call_view(call.args[2]), names)
        except BaseException as error:
            if must_load and isinstance(error, ClassNotLoadable):
                raise
            return []  # running the call raises this again for the caller
        is_unknown = call.method == MODIFY_COMMAND and APPLY_CONTEXT.entry_predates(MODIFY_RULES)
        if is_unknown or (route := find_route(routes, call.method)) is None:
            return []
        keys = route.all_keys(call.args, call.kwargs)
        if keys is None and self.last_move and not route.any_time:  # the client is unaware of the moves
            raise Elsewhere
        if keys is None:
            self._note_call_without_keys()
        return keys or []

    def _note_call_without_keys(self) -> None:
        if self.row_index is not None:
            self.row_index.touch_all()


def _load_validated_call(
    item: Any, names: Mapping[ModuleAndName, type], *, unshipped: list[ModuleAndName] | None = None
) -> Call:
    """Like `load_call`, for a call that the leader could unpickle, so that a failure is this node's own."""
    try:
        return load_call(item, names, unshipped=unshipped)
    except BadCall:  # this does not depend on the node
        raise
    except Exception as error:  # unpickling may raise anything
        raise not_loadable_error("the arguments of a command cannot be unpickled", error) from error
