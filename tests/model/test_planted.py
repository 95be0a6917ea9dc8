"""The model test finds each of these bugs when it is planted."""

from collections.abc import Callable
from contextlib import nullcontext
from functools import cache, partial
from pathlib import Path
from typing import Any

import pytest

from rayraft.machine import snapshots
from rayraft.machine.code import classes
from rayraft.machine.code.compatibility import CompatibilityCheck
from rayraft.machine.disk.values import decode_record
from rayraft.machine.pickling.unpickling import ClassMappingUnpickler
from rayraft.machine.sharding.isolation import calls
from rayraft.machine.sharding.moves import commands, index, pages
from rayraft.machine.sharding.moves.commands import Mover
from rayraft.machine.sharding.moves.partitions import NO_SLOT, slot_for_row
from rayraft.machine.sharding.moves.state import Tally
from rayraft.sharding import transfer
from tests.model import programs
from tests.model.case import Case, CaseFailed
from tests.model.programs import Client

Patch = pytest.MonkeyPatch
Filter = Callable[[Case], bool]
MAX_SEEDS = 5_000
LOST_ROW = "(1: .* is (None|missing)|2: shard|KeyError)"
BUGS: list[Any] = []


def found_as(
    symptom: str, among: Filter = lambda case: True, *, first_seed: int = 0
) -> Callable[[Callable[[Patch], None]], None]:
    """Register a function that plants a bug, with a pattern for its failure.

    To save time, ``among`` skips cases, and the search starts at ``first_seed``, which finds the bug.
    """
    return lambda plant: BUGS.append(pytest.param(plant, symptom, among, first_seed, id=plant.__name__))


def on_disk(kind: str) -> Filter:
    return lambda case: case.program.kind == kind and case.program.layout[0] == programs.DISK_DICT


# --- resharding -------------------------------------------------------------------------------------------------------


@found_as(LOST_ROW, first_seed=21)
def source_deletes_before_the_target_commits(patch: Patch) -> None:
    abort = Mover._abort

    def abort_without_the_rows(self: Mover, move: Any, reason: str) -> None:
        slots = set(move.slots)
        self._delete(move, self._view(slots), 1_000)
        move.slots = slots
        abort(self, move, reason)

    patch.setattr(Mover, "_abort", abort_without_the_rows)


@found_as("3: the reshard was refused: .*TypeError", on_disk("exception"), first_seed=180)
def a_move_decodes_its_records(patch: Patch) -> None:
    def store_page(obj: Any, services: Any, page: pages.Page) -> None:
        for table_classes, records in page.on_disk.values():
            for record in records.values():
                decode_record(record, table_classes)
        pages.store_page(obj, services, page)

    patch.setattr(commands, "store_page", store_page)


@found_as("3: the reshard was refused: a call of", first_seed=2)
def a_move_is_not_limited_by_bytes(patch: Patch) -> None:
    patch.setattr(transfer, "FRAGMENT_BYTES", 1 << 30)


@found_as(LOST_ROW, first_seed=12)
def new_keys_of_a_dict_are_indexed_by_the_routing_key(patch: Patch) -> None:
    patch.setattr(index, "writes_only_routed_keys", lambda cls: True)
    patch.setattr(index.SlotView, "tally", lambda self: Tally())


@found_as(LOST_ROW, first_seed=16)
def new_keys_of_a_disk_dict_are_not_indexed(patch: Patch) -> None:
    on_write = index.TableIndex.on_write

    def ignore_new_tagged_keys(self: index.TableIndex, key: bytes, record: bytes | None, old: bytes | None) -> None:
        ignored = vars(self).setdefault("ignored", set())
        if b"{" in key and (old is None or key in ignored):
            ignored.add(key)
        else:
            on_write(self, key, record, old)

    patch.setattr(index.TableIndex, "on_write", ignore_new_tagged_keys)
    patch.setattr(index.TableIndex, "matches", lambda self, table: True)
    patch.setattr(index.SlotView, "tally", lambda self: Tally())


@found_as("(1: .*stray.* is None|2: shard . has .* rows)", lambda case: case.writes_strays, first_seed=7)
def rows_under_another_key_move_away_from_their_command(patch: Patch) -> None:
    patch.setattr(calls._Call, "_is_own", lambda self, key: True)


@found_as("3: the reshard was refused: .* has no shard", first_seed=2)
def tuple_keys_have_no_slot(patch: Patch) -> None:
    for module in (index, commands):
        patch.setattr(module, "slot_for_row", lambda key: NO_SLOT if type(key) is tuple else slot_for_row(key))


@found_as(LOST_ROW, first_seed=16)
def a_lost_page_goes_unnoticed(patch: Patch) -> None:
    patch.setattr(commands, "store_page", lambda *args: None if args[-1].start else pages.store_page(*args))
    patch.setattr(index.SlotView, "tally", lambda self: Tally())


@found_as("(1: .* is 'unreadable'|cannot be unpickled)", on_disk("named tuple"), first_seed=502)
def rows_move_to_a_shard_with_other_value_classes(patch: Patch) -> None:
    patch.setattr(commands, "check_definitions", lambda *args: None)


# --- upgrades ---------------------------------------------------------------------------------------------------------


@found_as(
    "1: .* is (None|'an instance of another class'|'another member')",
    lambda case: case.program.origin != programs.MODULE,
)
def classes_that_leave_a_script_are_not_matched(patch: Patch) -> None:
    patch.setattr(programs, "find_successors", lambda cls, stored: {})
    patch.setattr(CompatibilityCheck, "_objection", lambda self, cls: "")


@found_as("(1: .* is 'unreadable'|cannot be unpickled)", on_disk("named tuple"), first_seed=8)
def the_dry_run_ignores_values_on_disk(patch: Patch) -> None:
    patch.setattr(CompatibilityCheck, "_check_table", lambda *args: None)


@found_as("1: .* is (None|'an instance of another class'|'another member'|.[01], )", first_seed=66)
def values_keep_their_old_class_if_the_main_class_is_unchanged(patch: Patch) -> None:
    patch.setattr(classes, "class_copier", lambda: lambda obj: None)


@found_as("1: the replicas have diverged", on_disk("restored"), first_seed=171)
def a_restart_rewrites_the_rows_that_it_reads(patch: Patch) -> None:
    patch.setattr(snapshots, "loading_state", nullcontext)


@found_as("(takes no arguments|cannot be unpickled)", first_seed=4)
def a_frozen_dataclass_with_slots_is_loaded_without_its_members(patch: Patch) -> None:
    set_class_state = ClassMappingUnpickler._set_class_state

    def complete_one_class_per_name(self: Any, cls: type, state: Any) -> type:
        name = self._incomplete.get(id(cls))
        self._incomplete = {key: each for key, each in self._incomplete.items() if each != name or key == id(cls)}
        return set_class_state(self, cls, state)

    patch.setattr(ClassMappingUnpickler, "_set_class_state", complete_one_class_per_name)


@pytest.mark.long
@pytest.mark.release
@pytest.mark.parametrize(("plant", "symptom", "among", "first_seed"), BUGS)
def test_model_based_test_catches_each_planted_bug(
    plant: Callable[[Patch], None], symptom: str, among: Filter, first_seed: int, monkeypatch: Patch, tmp_path: Path
) -> None:
    plant(monkeypatch)
    clients = cache(partial(Client, directory=tmp_path))  # the bug may affect the classes that they pack
    with pytest.raises(CaseFailed, match=f"fails with .*{symptom}"):  # noqa: PT012
        for case in filter(among, (Case(seed, clients) for seed in range(first_seed, MAX_SEEDS))):
            case.run()
