"""What one group knows of the object that it shares with others: which keys it has, and which part has left it."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from rayraft.errors import BadCall
from rayraft.machine.calls import FENCED, decode_item, open_call
from rayraft.machine.code.former import Name
from rayraft.machine.feed import Poll
from rayraft.machine.routes import SLOTS, Route, at_slots, shard_of_slot, slot_of, tag_of

EVERY: Final = "__rayraft_every__"  # marks a call that goes to all groups: [EVERY, number of the last move, call]
ONLY_HERE: Final = -1  # in place of that number: the call is about what this group has, whatever that is
LATE: Final = "__rayraft_late__"  # stands for such a call if keys have come or gone since


class Elsewhere(Exception):
    """A packet has a call for keys that are not in this group. Nothing was done."""


def refuse() -> None:
    raise Elsewhere


def for_every(call: bytes, last: int) -> bytes:
    """Mark an encoded call for all groups. One carries it out if ``last`` is the last move in which it took part."""
    return msgspec.msgpack.encode((EVERY, last, call)) if last else call


class Exported(NamedTuple):
    """A part that has left the object."""

    move: int
    part: bytes


class Shard:
    """Which keys this group has of an object that is spread over several.

    1. Each slot of keys is in one group at any time, or on its way between two.
    2. Before its first move a group has the slots that its number gives it, and ``owned`` is None.
    3. Moves are numbered, and one ends before the next begins. A group takes part in each once: a repeated order
       changes nothing. The part that has left stays here until the next one leaves, for whoever has to repeat the move.
    4. A packet is carried out or refused as a whole.
    """

    __slots__ = ("exported", "index", "last", "number", "of", "owned", "table")

    def __init__(self, stored: Mapping[str, Any] = {}) -> None:
        self.number: int = stored.get("number", 0)
        self.of: int = stored.get("of", 0)  # how many groups there were when it was founded; 0: it is the only one
        self.last: int = stored.get("last", 0)  # the last move in which it took part
        self.owned = bytearray(stored["owned"]) if "owned" in stored else None
        self.exported = Exported(*stored["left"]) if "left" in stored else None
        self.table: bytes = stored.get("table", b"")  # in the first group: who has what (`rayraft.machine.table`)
        self.index: Index | None = None

    def stored(self) -> dict[str, Any]:
        """Return this for a snapshot."""
        found: dict[str, Any] = self.summary()
        if self.exported is not None:
            found["left"] = tuple(self.exported)
        if self.table:
            found["table"] = self.table
        return found

    def summary(self) -> dict[str, Any]:
        """Return what is equal on all nodes: the same part may be pickled differently."""
        if not self.of:
            return {}
        found: dict[str, Any] = {"number": self.number, "of": self.of}
        return found if self.owned is None else {**found, "last": self.last, "owned": bytes(self.owned)}

    def found(self, number: int, of: int, *, empty: bool = False) -> None:
        """Note which part this group has, unless it has one already. An ``empty`` one waits for its first keys."""
        if not self.of:
            self.number, self.of = number, of
            self.owned = bytearray(SLOTS) if empty else None

    # --- moves --------------------------------------------------------------------------------------------------------

    def begin(self, move: int) -> bool:
        """Return whether to take part in a move now. False: it was done already."""
        if not self.of:
            raise BadCall("this group is not a part of a spread object")
        if move <= self.last:
            return False
        self.know_slots()
        return True

    def know_slots(self) -> None:
        """Look at the keys of all calls from now on."""
        if self.owned is None:
            self.owned = bytearray(shard_of_slot(slot, self.of) == self.number for slot in range(SLOTS))

    def give(self, move: int, slots: Iterable[int], part: bytes) -> None:
        assert self.owned is not None
        for slot in slots:
            self.owned[slot] = False
        self.last, self.exported = move, Exported(move, part)

    def acquire(self, move: int, slots: Iterable[int]) -> None:
        assert self.owned is not None
        for slot in slots:
            self.owned[slot] = True
        self.last = move

    def has_topics_of(self, poll: Poll) -> bool:
        """Return whether changes of a key, or of all keys that begin so, are announced here."""
        if poll.topic.startswith("@"):
            return True
        if poll.exact or tag_of(poll.topic):
            return self.owned is None or bool(self.owned[slot_of(poll.topic)])
        return not poll.whole or (self.of <= 1 if self.owned is None else False not in self.owned)

    # --- calls --------------------------------------------------------------------------------------------------------

    def select(
        self,
        calls: list[Any],
        positions: Mapping[str, int],
        routes: Mapping[str, Route],
        names: Mapping[Name, type],
        held: Container[Any],
    ) -> None:
        """Check that a packet is for this group, and take the marks off calls for all groups. Raises Elsewhere.

        ``positions`` is the `Route.key_position` of each method that has one. ``held`` has only keys that this group
        has, perhaps not all.
        """
        try:
            keys = [call[positions[call[0]]] for call in calls]
        except (IndexError, KeyError, TypeError):  # one has several keys or none, or was pickled
            keys = []
            for number, call in enumerate(calls):
                method = call[0] if type(call) is list and len(call) > 1 else ""
                if 0 < (position := positions.get(method, 0)) < len(call):
                    keys.append(call[position])
                elif method == EVERY:
                    calls[number] = decode_item(call[2]) if call[1] in (self.last, ONLY_HERE) else [LATE]
                else:
                    keys += self._open_for_keys(calls, number, routes, names)
        assert self.owned is not None
        try:
            if self.index is None and all(map(held.__contains__, keys)):  # a third of the time of looking at slots
                return
        except TypeError:  # the method refuses such a key
            pass
        try:
            found = at_slots(keys, self.owned)
        except BadCall:  # the method refuses such a key
            keys = [key for key in keys if isinstance(key, (str, bytes, int))]
            found = at_slots(keys, self.owned)
        if False in found:
            raise Elsewhere
        if self.index is not None:
            for key in keys:
                self.index.add(slot_of(key), key)

    def _open_for_keys(
        self, calls: list[Any], number: int, routes: Mapping[str, Route], names: Mapping[Name, type]
    ) -> list[Any]:
        """Return the keys of a call that was pickled, or may have several. It stays open in ``calls``."""
        try:
            call = calls[number] = open_call(calls[number], names)
            if call.method == FENCED:
                call = open_call(decode_item(call.args[2]), names)
        except Exception:  # running it raises this again, for its caller
            return []
        if (route := routes.get(call.method)) is None:
            return []
        keys = route.all_keys(call.args, call.kwargs)
        if keys is None and self.last and not route.any_time:  # its sender does not know of the moves
            raise Elsewhere
        return keys or []


class Index:
    """The keys of a group by their slots. It is made in steps, while the group serves.

    1. It has every key of the object, and perhaps some that are gone.
    2. It is no part of the state: a node that has none makes one when it needs it.
    """

    def __init__(self, keys: Iterable[Any]) -> None:
        self._unsorted = list(keys)
        self._slots: dict[int, dict[Any, None]] = {}

    def add(self, slot: int, key: Any) -> None:
        self._slots.setdefault(slot, {})[key] = None

    def join(self, keys: Iterable[Any]) -> None:
        """Take in keys that have come from another group."""
        self._unsorted += keys

    def sort(self, count: int) -> bool:
        """Take in so many more keys. Return whether there are others."""
        for key in self._unsorted[-count:]:
            self.add(slot_of(key), key)
        del self._unsorted[-count:]
        return bool(self._unsorted)

    def pop_slots(self, slots: Iterable[int]) -> list[Any]:
        """Remove the keys of these slots and return them."""
        self.sort(len(self._unsorted) or 1)
        return [key for slot in slots for key in self._slots.pop(slot, ())]
