"""The orchestration plans keep a sharded object whole, and the model notices if not."""

import os
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from rayraft.machine.sharding.attributes.changes import AttributeChanges
from rayraft.machine.sharding.attributes.commands import AttributeCommands
from rayraft.machine.sharding.attributes.copies import MISSING
from rayraft.machine.sharding.commands import IDENTIFY_SHARD
from rayraft.machine.sharding.manifest import Phase
from rayraft.machine.upgrades import Upgrades
from rayraft.sharding import attributes, manifest, startup
from rayraft.sharding.operations import ShardCommand
from tests.model.case import CaseFailed
from tests.model.lifecycle import Lifecycle
from tests.model.programs import Client, Source
from tests.seeded import run_each
from tests.soak import Seeds

Clients = Callable[[Source], Client]
Patch = pytest.MonkeyPatch
MAX_SEEDS = 2_000
EXPECTED_EVENTS = {
    "interrupted restore finished",
    "late command",
    "lost shard",
    "migration corrected",
    "partial migration corrected",
    "removed shard stopped",
    "reshard killed",
    "restored",
    "shard a plain group",
    "shrink refused",
    "start killed",
    "start with an edited class",
    "unfinished restore refused",
    "upgrade killed",
}


def passed(seed: int, clients: Clients) -> Lifecycle:
    (case := Lifecycle(seed, clients)).run()
    return case


@pytest.mark.long
def test_interrupted_operations_keep_the_answers_of_a_plain_instance(clients: Clients, seeds: Seeds) -> None:
    counts = run_each(lambda seed: passed(seed, clients).events, seeds.with_fixed(50, soak=200))
    events = sum(counts, Counter[str]())
    assert events.keys() >= EXPECTED_EVENTS


@pytest.mark.long
def test_same_seed_reproduces_the_same_lifecycle(clients: Clients) -> None:
    seed = int(os.environ.get("RAYRAFT_MODEL_SEED", "0"))
    assert passed(seed, clients).trace == passed(seed, clients).trace


# --- planted bugs -----------------------------------------------------------------------------------------------------


def a_missing_shard_starts_empty(patch: Patch) -> None:
    patch.setattr(startup, "_may_bootstrap", lambda *args: True)
    patch.setattr(startup, "_listed_id", lambda *args: "")


def a_shard_of_another_object_is_accepted(patch: Patch) -> None:
    patch.setattr(startup, "_describe_mismatch", lambda *args: "")


def an_interrupted_restore_passes_for_a_creation(patch: Patch) -> None:
    def swap_manifest(old: Any, **changes: Any) -> Any:
        is_restore = changes.get("phase") is Phase.RESTORING and len(changes["shard_ids"]) > 1
        return manifest.swap_manifest(old, **changes | ({"phase": Phase.CREATING} if is_restore else {}))

    def identify_any_shard(stored: Any, number: int, new_id: Any) -> Any:
        return (yield ShardCommand(number, IDENTIFY_SHARD, (stored.object_id, new_id())))[1]

    patch.setattr(startup, "swap_manifest", swap_manifest)
    patch.setattr(manifest, "identify_shard", identify_any_shard)  # the original's ID would also stop the start


def _seed_with(patch: Patch, **values: Any) -> None:
    correct = AttributeChanges.values_for_new_shard
    patch.setattr(AttributeChanges, "values_for_new_shard", lambda self: correct(self) | values)


def a_new_shard_misses_a_migration(patch: Patch) -> None:
    _seed_with(patch, fee=5)


def a_new_shard_lacks_an_added_attribute(patch: Patch) -> None:
    _seed_with(patch, coupons=MISSING)


def a_returning_shard_keeps_its_old_class(patch: Patch) -> None:
    adopt = AttributeCommands._adopt

    def adopt_unless_upgraded(self: AttributeCommands, loaded: Any, upgraded: Any, obj: Any) -> None:
        if not self._instance.services.shard.last_move or upgraded.version == self._instance.version:
            adopt(self, loaded, upgraded, obj)

    patch.setattr(AttributeCommands, "_adopt", adopt_unless_upgraded)


def an_upgrade_is_not_tried_on_every_shard_first(patch: Patch) -> None:
    patch.setattr(Upgrades, "dry_run", lambda *args: None)


def a_corrected_migration_runs_twice(patch: Patch) -> None:
    patch.setattr(Upgrades, "_has_migrated", lambda *args: False)


def a_shrink_without_a_hook_drops_attributes(patch: Patch) -> None:
    patch.setattr(attributes, "_loss", lambda *args: "")


def a_shrink_skips_the_merge_hook(patch: Patch) -> None:
    patch.setattr(AttributeCommands, "_call_merge_hook", lambda *args, **kwargs: None)


SYMPTOMS = {
    a_missing_shard_starts_empty: "(3: the object has started|1: the rows)",
    a_shard_of_another_object_is_accepted: "3: the object has started",
    an_interrupted_restore_passes_for_a_creation: "1: the rows",
    a_new_shard_misses_a_migration: "(1: the replies|Store.fee)",
    a_new_shard_lacks_an_added_attribute: "coupons",
    a_returning_shard_keeps_its_old_class: "(2: |run the same code)",
    an_upgrade_is_not_tried_on_every_shard_first: "5: a failed upgrade",
    a_corrected_migration_runs_twice: "1: the (rows|replies)",
    a_shrink_without_a_hook_drops_attributes: "1: the total",
    a_shrink_skips_the_merge_hook: "1: the total",
}
# Where each search starts, to save time.
FIRST_SEEDS = {
    a_missing_shard_starts_empty: 41,
    a_shard_of_another_object_is_accepted: 41,
    an_interrupted_restore_passes_for_a_creation: 220,
    a_new_shard_misses_a_migration: 3,
    a_new_shard_lacks_an_added_attribute: 3,
    a_returning_shard_keeps_its_old_class: 3,
    an_upgrade_is_not_tried_on_every_shard_first: 54,
    a_corrected_migration_runs_twice: 11,
    a_shrink_without_a_hook_drops_attributes: 14,
    a_shrink_skips_the_merge_hook: 3,
}


@pytest.mark.long
@pytest.mark.parametrize("plant", SYMPTOMS)
@pytest.mark.release
def test_a_lifecycle_catches_each_planted_bug(plant: Callable[[Patch], None], clients: Clients) -> None:
    with Patch.context() as patch:
        plant(patch)
        with pytest.raises(CaseFailed, match=f"fails with .*{SYMPTOMS[plant]}"):  # noqa: PT012
            for case in (Lifecycle(seed, clients) for seed in range(FIRST_SEEDS[plant], MAX_SEEDS)):
                if case.shards_argument in (2, 3):  # these reach each bug sooner
                    case.run()
    passed(case.seed, clients)  # so the planted bug is the cause
