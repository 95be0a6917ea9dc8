"""The start plan on real state machines, killed at every step, with missing, foreign and older shards."""

from collections.abc import Sequence
from itertools import count, islice
from typing import Any

import pytest

from rayraft.errors import BadConfiguration, DamagedBackup, LostDisk, NoSuchGroup, WrongDirectory
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.sharding.commands import ASSIGN_SHARD, DESCRIBE_SHARD, IDENTIFY_SHARD
from rayraft.machine.sharding.manifest import ObjectManifest, Phase, decode_manifest
from rayraft.sharding.layout import ShardLayout
from rayraft.sharding.startup import OpenedShard, OpenShards, Reshard, StartRequest, check_complete, start_shards
from tests.machine.shards import Shards
from tests.machine.support import ask, restored, run, saved
from tests.sharding.support import Diary

KEYS = [f"key-{number}" for number in range(12)]


class Store(Shards):
    """``machines`` stands for the disks. Only trailing shards can be missing."""

    def __init__(self, *, is_root: bool = False) -> None:
        super().__init__(Diary, 0)
        self.layout, self.is_seeded = ShardLayout("diary", is_root), False
        self._backup: Sequence[bytes] = ()

    def starting(self, shards: int | None = None, backup: Sequence[bytes] = ()) -> Any:
        self._backup = backup
        request = StartRequest(
            self.layout, shards, "backup" if backup else "", len(backup), has_shard_directories=len(self.machines) > 1
        )
        return self._drive(start_shards(request))

    def start(self, shards: int | None = None, backup: Sequence[bytes] = ()) -> Store:
        list(self.starting(shards, backup))
        return self

    def fill(self) -> Store:
        for key in KEYS:
            self.call("note", key, 1)
        return self

    def backup(self) -> list[bytes]:
        return [saved(machine) for machine in self.machines[: len(self.table.joined)]]

    @property
    def manifest(self) -> ObjectManifest | None:
        return decode_manifest(data) if (data := self.machines[0].services.shard.manifest) else None

    def check(self, shards: int) -> None:
        assert [self.call("read", key) for key in KEYS] == [[1]] * len(KEYS)
        manifest = self.manifest
        assert manifest is not None
        assert (self.table.settled, manifest.phase) == (True, Phase.COMPLETE)
        manifest.check(shards)
        stored = [machine.services.shard.ids for machine in self.machines[:shards]]
        assert stored == [(manifest.object_id, shard_id) for shard_id in manifest.shard_ids]

    def _execute(self, operation: Any) -> Any:
        self.initial_count = max([1, *(machine.services.shard.initial_shard_count for machine in self.machines[:1])])
        match operation:
            case OpenShards(numbers, is_listed):
                opened = []
                for number in numbers:
                    yield operation
                    opened.append(self._open(number, is_listed))
                return opened
            case Reshard(shards):
                return (yield from self.steps(shards, 1 << 20))
        return (yield from super()._execute(operation))

    def _open(self, number: int, is_listed: bool) -> OpenedShard:
        if number < len(self.machines):
            return OpenedShard(is_seeded=self.is_seeded)
        if is_listed and not self._backup:
            raise LostDisk(f"shard {number} is missing")
        self.is_seeded = bool(self._backup)
        self.machines.append(restored(self.cls, self._backup[number]) if self._backup else ObjectMachine(self.cls))
        return OpenedShard(not self.is_seeded, self.is_seeded)


def is_killed(steps: Any, step: int) -> bool:
    return len(list(islice(steps, step))) == step


def stored_by(*, is_current: bool, shards: int = 2) -> Store:
    """Return an object that today's nodes run, and that this or an earlier release has written."""
    if is_current:
        return Store().start(shards).fill()
    store = Store()  # without a manifest or IDs
    store.machines += [ObjectMachine(Diary) for _ in range(shards)]
    store.initial_count = shards
    for number, machine in enumerate(store.machines):
        run(machine, ASSIGN_SHARD, number, shards)
    return store.fill()


def test_group_that_is_never_sharded_stores_nothing() -> None:
    store = Store(is_root=True).start().start().start(1)
    assert store.machines[0].services.summary() == ()
    with pytest.raises(BadConfiguration, match=r"not sharded.*reshard\(2\)"):
        store.start(2)


@pytest.mark.parametrize("is_migration", [False, True])
def test_second_start_finishes_a_creation_or_migration_that_is_paused_at_any_step(is_migration: bool) -> None:
    for step in count(1):
        store = stored_by(is_current=False) if is_migration else Store()
        if not is_killed(first := store.starting(2), step):
            break
        store.start(2)
        (store if is_migration else store.fill()).check(2)
        list(first)
        store.check(2)


def test_shard_count_of_an_interrupted_creation_is_not_guessed() -> None:
    store = Store()
    assert is_killed(store.starting(3), 2)
    with pytest.raises(BadConfiguration, match="same shards="):
        store.start()


@pytest.mark.parametrize("is_current", [True, False])
@pytest.mark.parametrize("is_blank", [True, False])
def test_missing_or_blank_shard_is_refused_and_nothing_changes(is_current: bool, is_blank: bool) -> None:
    store = stored_by(is_current=is_current)
    before, lost = store.manifest, store.machines.pop()
    store.machines += [ObjectMachine(Diary)] * is_blank
    with pytest.raises(LostDisk, match="shard 1"):
        store.start(2)
    assert store.manifest == before
    store.machines[1:] = [lost]
    store.start().check(2)


@pytest.mark.parametrize("is_current", [True, False])
def test_shard_of_a_restored_copy_is_foreign(is_current: bool) -> None:
    store = stored_by(is_current=is_current)
    before, store.machines[1] = store.manifest, Store().start(backup=store.backup()).machines[1]
    with pytest.raises(WrongDirectory, match="shard 1 belongs to the object"):
        store.start()
    assert store.manifest == before


def test_earlier_incarnation_of_a_shard_is_refused() -> None:
    store = stored_by(is_current=True)
    object_id = ask(store.machines[1], DESCRIBE_SHARD)[2]
    run(store.machines[1], IDENTIFY_SHARD, object_id, "earlier", object_id)
    with pytest.raises(WrongDirectory, match="has the ID earlier"):
        store.start()


def test_group_sharded_online_resumes_with_its_original_or_current_count() -> None:
    store = Store(is_root=True).start().fill()
    (before,) = store.backup()
    list(store.steps(3, 1 << 20))
    store.start().start(1).start(3).check(3)
    with pytest.raises(BadConfiguration, match="has 3 shards, not 2"):
        store.start(2)
    store.machines[0] = restored(Diary, before)
    with pytest.raises(LostDisk, match="from before it was sharded"):
        store.start()


def test_partial_or_mixed_backup_is_refused() -> None:
    ours, theirs = (stored_by(is_current=True).backup() for _ in range(2))
    with pytest.raises(DamagedBackup, match="only shard 0"):
        Store(is_root=True).start(backup=ours[:1])
    with pytest.raises(DamagedBackup, match="shard 1 does not belong"):
        (store := Store()).start(backup=[ours[0], theirs[1]])
    with pytest.raises(WrongDirectory, match="has not finished"):
        store.start()


@pytest.mark.long
@pytest.mark.parametrize(("before", "after", "is_current"), [(0, 2, True), (3, 3, True), (2, 2, False), (2, 1, True)])
def test_restore_killed_at_any_step_is_finished_or_refused(before: int, after: int, is_current: bool) -> None:
    source = stored_by(is_current=is_current, shards=before) if before else Store(is_root=True).start().fill()
    backup, outcomes = source.backup(), []
    for step in count(2):
        store = Store()
        if not is_killed(store.starting(after, backup), step):
            break
        if (manifest := store.manifest) is not None and manifest.phase is Phase.RESTORING:
            with pytest.raises(NoSuchGroup, match="has not finished"):
                check_complete("diary", manifest)
        try:
            store.start(None if before else after).check(after)
        except LostDisk, WrongDirectory:
            outcomes.append(False)
        else:
            outcomes.append(True)
    assert outcomes == sorted(outcomes)
    assert {*outcomes} == {False, True}
