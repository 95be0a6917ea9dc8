"""Keys leave one group and join another. Whoever gives the orders may die, so each of them can come again."""

import threading
from typing import Any

import pytest
from msgspec.structs import replace

import rayraft
from rayraft.errors import BadCall, BadConfiguration
from rayraft.machine.api.change_feed import Poll
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.formats.moves import EXPORT_SLOTS, IMPORT_SLOTS, INDEX_KEYS, is_exported_data
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.sharding.commands import ASSIGN_SHARD, FINISH_MOVES, REPORT_RESHARD, RESHARD_REQUEST
from rayraft.machine.sharding.reshard_request import ReshardRequest
from rayraft.machine.sharding.routes import HASH_SLOT_COUNT, initial_shard_for_slot, slot_for_key
from rayraft.machine.sharding.routing_table import (
    ROUTING_TABLE,
    SLOT_IN_TRANSIT,
    Table,
    decode_stored_table,
    decode_table,
    encode_table,
)
from rayraft.machine.sharding.shard import THIS_SHARD_ONLY, Elsewhere, encode_broadcast
from rayraft.machine.wire.requests import pack_calls
from tests.machine.support import ask, for_both_stores, restored, run, saved

KEYS = [f"key-{number}" for number in range(30)]


@pytest.fixture(autouse=True)
def on_a_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "time", 5_000)


def group(number: int, cls: type = KeyValue) -> ObjectMachine:
    machine = ObjectMachine(cls)
    run(machine, ASSIGN_SHARD, number, 1, number > 0)
    return machine


def here(machine: ObjectMachine, method: str, *args: Any) -> Any:
    """Ask about what this group has."""
    return unwrap_result(
        decode_results(machine.query(pack_calls([encode_broadcast(encode_call(method, args, {}), THIS_SHARD_ONLY)])))[0]
    )


@for_both_stores
def test_slot_export_and_import_are_idempotent(store_class: type) -> None:
    old, new = group(0, store_class), group(1, store_class)
    run(old, "put_many", dict.fromkeys(KEYS, 1))
    slots = [slot_for_key(key) for key in KEYS[:10]]
    part = run(old, EXPORT_SLOTS, 1, slots)
    assert run(old, EXPORT_SLOTS, 1, slots) == part
    run(new, IMPORT_SLOTS, 1, slots, part)
    run(new, "put", KEYS[0], 2)
    run(new, IMPORT_SLOTS, 1, slots, part)
    assert here(new, "get", KEYS[0]) == 2, "what has changed since stays"
    assert (here(old, "count"), here(new, "count")) == (20, 10)
    for machine, theirs in ((old, KEYS[0]), (new, KEYS[20])):
        with pytest.raises(Elsewhere):
            run(machine, "put", theirs, 3)
        with pytest.raises(Elsewhere):
            ask(machine, "count")


def test_shard_serves_a_complete_prefix_watch_only_if_it_owns_every_key_with_that_prefix() -> None:
    old, new = group(0), group(1)
    shards = [machine.services.shard for machine in (old, new)]

    def watched(topic: str, **how: bool) -> list[bool]:
        return [shard.owns_polled_topics(Poll("", 0, topic, exact=False, **how)) for shard in shards]

    assert watched("model/", whole=True) == [True, False]
    run(new, IMPORT_SLOTS, 1, [slot_for_key("{b}")], run(old, EXPORT_SLOTS, 1, [slot_for_key("{b}")]))
    assert watched("model/", whole=True) == [False, False]
    assert watched("model/") == [True, True], "one who looks at a group alone"
    assert watched("{a}/", whole=True) == [True, False]
    assert watched("{b}/", whole=True) == [False, True]


@for_both_stores
def test_exported_slots_are_retained_until_the_move_finishes(store_class: type) -> None:
    old = group(0, store_class)
    run(old, "put_many", dict.fromkeys(KEYS, 1))
    slots = [slot_for_key(KEYS[0])]
    part = run(old, EXPORT_SLOTS, 4, slots)
    run(old, FINISH_MOVES, 3)  # from somebody who has not seen this move
    old = restored(store_class, saved(old))
    assert run(old, EXPORT_SLOTS, 4, slots) == part
    run(old, FINISH_MOVES, 4)
    with pytest.raises(BadCall, match="move 4 has already completed"):
        run(old, EXPORT_SLOTS, 4, slots)


@for_both_stores
def test_replica_restored_while_keys_are_indexed_for_a_reshard_reaches_the_same_state(store_class: type) -> None:
    first = group(0, store_class)
    run(first, "put_many", dict.fromkeys(KEYS, 1))
    assert run(first, INDEX_KEYS, 7), "there are more"
    second = restored(store_class, saved(first))
    for machine in (first, second):
        run(machine, "put", "later", 1)
        run(machine, "delete", KEYS[3])
        run(machine, EXPORT_SLOTS, 1, [slot for slot in range(HASH_SLOT_COUNT) if slot % 2])
    assert first.digest() == second.digest()
    assert here(first, "scan") == here(second, "scan")


@for_both_stores
def test_moved_keys_keep_their_ttl_owner_and_version(store_class: type) -> None:
    old, new = group(0, store_class), group(1, store_class)
    run(old, "put", "a", 1, ttl=3.0)
    run(old, "put", "b", 1, owned="host/1/x")
    version = run(old, "version", "a")
    run(
        new,
        IMPORT_SLOTS,
        1,
        [slot_for_key("a"), slot_for_key("b")],
        run(old, EXPORT_SLOTS, 1, [slot_for_key("a"), slot_for_key("b")]),
    )
    assert not old.services.timers.pending_calls
    assert sorted(str(later[0]) for later in new.services.timers.pending_calls.values()) == ["8000", "host/1/x"]
    assert run(new, "version", "a") == version
    run(new, "put", "a", 2)
    assert run(new, "version", "a") > version


@rayraft.by_key("things", "names")
class Things:
    def __init__(self) -> None:
        self.things: dict[str, Any] = {}
        self.names: set[str] = set()

    @rayraft.command(key="name")
    def add(self, name: str, thing: Any) -> None:
        self.things[name] = thing
        self.names.add(name)

    @rayraft.command(key="name")
    def clear_later(self, name: str) -> None:
        rayraft.after(5.0, self.clear)

    def clear(self) -> None: ...


def test_slot_export_is_refused_for_unpicklable_values_or_pending_timers() -> None:
    machine = group(0, Things)
    run(machine, "add", "a", 1)
    machine._object.things["a"] = threading.Lock()
    assert b"what a Things has of some keys cannot be pickled" in run(machine, EXPORT_SLOTS, 1, [slot_for_key("a")])
    assert "a" in machine._object.things
    assert "a" in machine._object.names
    del machine._object.things["a"]
    run(machine, "clear_later", "a")
    reason = run(machine, EXPORT_SLOTS, 2, [slot_for_key("a")])
    assert b"a Things has ordered calls with rayraft.after, which cannot go with its keys" in reason
    machine.services.timers.pop(1)
    assert run(machine, EXPORT_SLOTS, 2, [slot_for_key("a")]) == reason, "who repeats the move gets the same answer"
    run(machine, "add", "a", 2)
    assert is_exported_data(run(machine, EXPORT_SLOTS, 3, [slot_for_key("a")]))


class ThingsOnDisk(Things):
    def __init__(self) -> None:
        super().__init__()
        self.things = rayraft.DiskDict()  # type: ignore[assignment]


def test_disk_dict_export_includes_keys_written_during_indexing() -> None:
    old, new = group(0, ThingsOnDisk), group(1, ThingsOnDisk)
    for key in KEYS:
        run(old, "add", key, [key])
    old._object.names.clear()  # leaves the DiskDict as the only source of keys
    assert run(old, INDEX_KEYS, 7)
    run(old, "add", "a key before those that were read", [])
    slots = list(range(0, HASH_SLOT_COUNT, 2))
    run(new, IMPORT_SLOTS, 1, slots, run(old, EXPORT_SLOTS, 1, slots))
    expected = {**{key: [key] for key in KEYS}, "a key before those that were read": []}
    for parity, machine in enumerate((new, old)):
        assert machine._object.things == {key: v for key, v in expected.items() if slot_for_key(key) % 2 == parity}


def test_resharding_a_class_without_by_key_raises_with_a_hint() -> None:
    class Plain:
        @rayraft.command(key="name")
        def add(self, name: str) -> None: ...

    with pytest.raises(BadConfiguration, match=r'Plain cannot be resharded.*@rayraft.by_key\("items"\)'):
        run(group(0, Plain), INDEX_KEYS, 10)
    with pytest.raises(BadConfiguration, match="by_key takes attribute names"):
        rayraft.by_key()


# --- the table --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("before", "after"), [(4, 8), (8, 4), (3, 5), (7, 1), (1, 6), (5, 5)])
def test_resize_balances_the_shards_and_moves_the_fewest_slots(before: int, after: int) -> None:
    table = Table.first(before).resized(after)
    if after > before:
        table = table.with_groups([0] * (after - before))
    expected = table.to_move()
    moved = 0
    while (move := table.next_move(1_000)) is not None:
        table = table.begun(move)
        assert table.owner_of_slots().count(SLOT_IN_TRANSIT) == len(move.slots)
        assert decode_table(encode_table(table)) == table
        table, moved = table.ended(), moved + len(move.slots)
    counts = [table.owner_of_slots().count(group) for group in range(max(before, after))]
    assert moved == expected <= HASH_SLOT_COUNT * abs(after - before) // max(before, after) + after
    assert max(counts[:after]) - min(counts[:after]) <= 1
    assert not any(counts[after:])


def test_initial_routing_table_matches_the_default_slot_assignment() -> None:
    for groups in (1, 3, 1000):
        assert Table.first(groups).owner_of_slots() == [
            initial_shard_for_slot(slot, groups) for slot in range(HASH_SLOT_COUNT)
        ]
        assert Table.first(groups).settled


def test_routing_table_update_with_a_stale_version_is_ignored() -> None:
    machine = group(0)
    first = Table.first(1).resized(2)
    assert ask(machine, ROUTING_TABLE) == b""
    assert run(machine, ROUTING_TABLE, 0, encode_table(first)) == encode_table(first)
    assert run(machine, ROUTING_TABLE, 0, encode_table(Table.first(1).resized(3))) == encode_table(first)
    assert ask(machine, ROUTING_TABLE) == encode_table(first)


def test_a_printed_routing_table_shows_the_progress_of_a_reshard() -> None:
    assert str(Table.first(1).resized(2)) == "<Table version 1: target shards 2, slots left to move 8192>"


@pytest.mark.usefixtures("latest_rules")
@pytest.mark.parametrize(
    "interruption",
    [
        pytest.param((REPORT_RESHARD, "first", "new driver", True, {}), id="taken over"),
        pytest.param((REPORT_RESHARD, "first", "driver", False, {"state": "failed"}), id="ended"),
        pytest.param(
            (RESHARD_REQUEST, ReshardRequest(id="second", cluster_id="c", shards=3, previous=1).encode()),
            id="new target",
        ),
    ],
)
def test_driver_that_has_lost_its_lease_cannot_change_the_routing_table(interruption: tuple[Any, ...]) -> None:
    machine = group(0)
    first, second = (encode_table(replace(decode_stored_table(b"", 1), version=version)) for version in (1, 2))
    run(machine, RESHARD_REQUEST, ReshardRequest(id="first", cluster_id="c", shards=2, previous=1).encode())
    run(machine, REPORT_RESHARD, "first", "driver", False, {})
    assert run(machine, ROUTING_TABLE, 0, first, "driver") == first
    run(machine, *interruption)
    with pytest.raises(BadConfiguration, match="taken over this reshard"):
        run(machine, ROUTING_TABLE, 1, second, "driver")
    assert ask(machine, ROUTING_TABLE) == first
