"""Recovery after the loss of a majority: what is kept, what is refused, and that the lost nodes stay away."""

import shutil
from pathlib import Path

import pytest

from rayraft.errors import BadConfiguration, DirectoryInUse
from rayraft.raft.membership import check, decode_configuration, encode_configuration
from rayraft.raft.types import Configuration, Entry, EntryKind, HardState
from rayraft.storage import recovery
from rayraft.storage.guards.identity import (
    Identity,
    cluster_creation_time,
    create_identity,
    new_cluster_id,
    read_identity,
    rewrite_identity,
    seal,
)
from rayraft.storage.log.rocks_store import RocksLogStore
from rayraft.storage.recovery import plan_recovery, recover
from tests.storage.support import wal

VOTERS = (1, 2, 3, 4, 5)


def disk(
    root: Path,
    node: int,
    terms: list[int],
    commit: int = 0,
    witnesses: tuple[int, ...] = (),
    cluster: str = "c",
    changed: Configuration | None = None,
) -> Path:
    """Return a node's directory whose log has entries of these terms, the last one with the members ``changed``."""
    directory = root / f"node-{node}"
    identity = create_identity(
        directory, group="g", cluster_id=cluster, node_id=node, voters=VOTERS, witnesses=witnesses
    )
    store = RocksLogStore(directory / "log", identity.configuration, owner=identity.disk_id)
    entries = [Entry(i, term, EntryKind.COMMAND, b"%d" % i) for i, term in enumerate(terms, 1)]
    if changed is not None:
        entries[-1] = Entry(len(terms), terms[-1], EntryKind.CONFIGURATION, encode_configuration(changed))
    store.write(HardState(max(terms, default=0), 0, commit), entries)
    store.sync()
    store.close()
    seal(directory)
    return directory


def reopen(directory: Path) -> RocksLogStore:
    identity = read_identity(directory)
    assert identity is not None
    return RocksLogStore(directory / "log", Configuration(), owner=identity.disk_id, create=False)


def test_recovery_keeps_the_most_up_to_date_surviving_log(tmp_path: Path) -> None:
    long, newer = disk(tmp_path, 1, [1, 1, 1, 1]), disk(tmp_path, 4, [1, 1, 2], commit=2)
    plan = plan_recovery([long, newer])
    assert (plan.most_advanced_survivor.node, plan.lost_voters) == (4, [2, 3, 5])
    assert "ends at index 3" in plan.explain()
    assert "first 2 entries are known to be committed" in plan.explain()
    assert f"USED: {long}, {newer}. List every surviving disk in this one call" in plan.explain()
    recover(plan)
    store = reopen(newer)
    last = store.entries(4, 5, 0)[0]
    assert (last.kind, last.term) == (EntryKind.CONFIGURATION, 3)
    assert decode_configuration(last.data) == Configuration(voters=(1, 4), highest_id=5)
    assert store.hard_state() == HardState(3, 0, 4)
    store.close()


def test_recovered_cluster_id_has_a_later_timestamp_even_if_the_old_clock_was_ahead(tmp_path: Path) -> None:
    ahead = 4_000_000_000
    survivor = disk(tmp_path, 1, [1], cluster=new_cluster_id(ahead))
    recover(plan_recovery([survivor]))
    assert cluster_creation_time(read_identity(survivor).cluster_id) > ahead


def test_recovery_excludes_a_witness_whose_log_is_ahead_of_the_surviving_full_replica(tmp_path: Path) -> None:
    full, witness = disk(tmp_path, 1, [1], witnesses=(5,)), disk(tmp_path, 5, [1, 1, 1], commit=3, witnesses=(5,))
    assert plan_recovery([full, witness]).configuration.voters == (1,)


def test_recovery_changes_the_cluster_id_so_lost_nodes_cannot_rejoin(tmp_path: Path) -> None:
    survivor = disk(tmp_path, 1, [1])
    found_later = disk(tmp_path, 2, [1, 1])
    shutil.move(found_later, tmp_path / "away")
    recover(plan_recovery([survivor]))
    ours, theirs = read_identity(survivor), read_identity(tmp_path / "away")
    assert ours is not None
    assert theirs is not None
    assert ours.cluster_id != theirs.cluster_id
    assert ours.voters == (1,)


def test_unreadable_disk_is_listed_in_the_plan_and_marked_as_removed(tmp_path: Path) -> None:
    good, bad = disk(tmp_path, 1, [1]), disk(tmp_path, 2, [1])
    (bad / "log" / "acknowledged").write_bytes(b"nonsense")
    plan = plan_recovery([good, bad])
    assert list(plan.unreadable_directories) == [bad]
    recover(plan)
    identity = read_identity(bad)
    assert identity is not None
    assert identity.removed


def test_recovery_is_rejected_while_a_quorum_survives(tmp_path: Path) -> None:
    with pytest.raises(BadConfiguration, match="Start the group as usual"):
        plan_recovery([disk(tmp_path, node, [1]) for node in (1, 2, 3)])


def test_recovery_in_joint_consensus_is_rejected_only_if_both_quorums_survive(tmp_path: Path) -> None:
    """A majority of all voters together says nothing: each set needs its own majority to elect a leader."""
    joint = Configuration(voters=(4, 5, 6), outgoing=(1, 2, 3), highest_id=6)
    assert plan_recovery([disk(tmp_path / "a", node, [1], changed=joint) for node in (1, 2, 3, 4)]).lost_voters == [
        5,
        6,
    ]
    overlapping = Configuration(voters=(1, 2, 4), outgoing=(1, 2, 3), highest_id=4)
    with pytest.raises(BadConfiguration, match="Start the group as usual"):
        plan_recovery([disk(tmp_path / "b", node, [1], changed=overlapping) for node in (1, 2)])


def test_recovery_is_rejected_while_any_node_is_running(tmp_path: Path) -> None:
    stale, *running = [disk(tmp_path, node, [1] * node) for node in (1, 2, 3)]
    stores = [reopen(directory) for directory in running]
    with pytest.raises(DirectoryInUse, match="is running"):
        plan_recovery([stale, *running])
    for store in stores:
        store.close()


@pytest.mark.parametrize("who", ["a survivor", "one that could not be read"])
def test_recovery_aborts_without_writing_if_a_node_started_after_planning(tmp_path: Path, who: str) -> None:
    survivor, other = disk(tmp_path, 1, [1, 1]), disk(tmp_path, 2, [1])
    mark = other / "log" / "acknowledged"
    content = mark.read_bytes()
    mark.write_bytes(b"nonsense")
    plan = plan_recovery([survivor, other])
    mark.write_bytes(content)
    store = reopen(survivor if who == "a survivor" else other)
    with pytest.raises(DirectoryInUse, match="is running"):
        recover(plan)
    store.close()
    assert_untouched(survivor, other)


def test_recovery_aborts_without_writing_if_a_log_changed_after_planning(tmp_path: Path) -> None:
    survivor, other = disk(tmp_path, 1, [1, 1]), disk(tmp_path, 2, [1])
    plan = plan_recovery([survivor, other])
    store = reopen(other)
    store.write(HardState(2, 0, 0), [Entry(2, 2, EntryKind.COMMAND, b"acknowledged")])
    store.sync()
    store.close()
    with pytest.raises(BadConfiguration, match="has changed"):
        recover(plan)
    assert_untouched(survivor, other)


def assert_untouched(*directories: Path) -> None:
    for directory in directories:
        identity = read_identity(directory)
        assert identity is not None
        assert (identity.cluster_id, identity.removed) == ("c", False)


def test_recovery_rejects_disks_with_the_same_group_name_but_different_cluster_ids(tmp_path: Path) -> None:
    ours, leftover = disk(tmp_path, 1, [1, 1]), disk(tmp_path, 2, [1], cluster="older")
    with pytest.raises(BadConfiguration, match="different groups") as refused:
        plan_recovery([ours, leftover])
    assert f"{ours}: 'g', cluster c; {leftover}: 'g', cluster older" in str(refused.value)


def test_recovery_counts_a_directory_given_by_several_paths_only_once(tmp_path: Path) -> None:
    directory = disk(tmp_path, 1, [1, 1])
    (tmp_path / "link").symlink_to(directory)
    plan = plan_recovery([directory, tmp_path / "node-2" / ".." / "node-1", tmp_path / "link"])
    assert plan.configuration.voters == (1,)
    assert plan.lost_voters == [2, 3, 4, 5]


def test_recovery_rejects_two_copies_of_the_same_nodes_disk(tmp_path: Path) -> None:
    directory = disk(tmp_path, 1, [1, 1])
    shutil.copytree(directory, tmp_path / "copy")
    with pytest.raises(BadConfiguration, match=r"belong to node 1: .*node-1 ends at index 2 .*copy ends at index 2"):
        plan_recovery([directory, tmp_path / "copy"])


def test_separately_recovered_disks_cannot_be_merged(tmp_path: Path) -> None:
    one, two = disk(tmp_path, 1, [1, 1]), disk(tmp_path, 2, [1])
    recover(plan_recovery([one]))
    with pytest.raises(BadConfiguration, match="different groups"):
        plan_recovery([one, two])  # the second is of the nodes that were given up
    recover(plan_recovery([two]))
    with pytest.raises(BadConfiguration, match="different groups"):
        plan_recovery([one, two])


def test_recovery_from_only_a_witness_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(BadConfiguration, match="none of these disks has readable data"):
        plan_recovery([disk(tmp_path, 5, [1, 1], witnesses=(5,))])


@pytest.mark.long
@pytest.mark.parametrize("steps", range(9))
def test_recovery_interrupted_by_a_power_loss_succeeds_when_run_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, steps: int
) -> None:
    directories = [disk(tmp_path, 1, [1, 1]), disk(tmp_path, 2, [1])]
    for done in (steps % 3, steps // 3):  # how many identities are rewritten before the power fails, in two attempts
        attempt = plan_recovery(directories)
        with monkeypatch.context() as patch:
            lose_power_after(done, patch)
            with pytest.raises(KeyboardInterrupt):
                recover(attempt)
    recover(plan_recovery(directories))
    identities = [read_identity(directory) for directory in directories]
    assert [identity and identity.voters for identity in identities] == [(1, 2), (1, 2)]
    assert len({identity and identity.cluster_id for identity in identities}) == 1
    with pytest.raises(BadConfiguration, match="Start the group as usual"):
        plan_recovery(directories)


def lose_power_after(steps: int, patch: pytest.MonkeyPatch) -> None:
    rewritten: list[Path] = []

    def out_of_power(*_: object) -> None:
        raise KeyboardInterrupt

    def rewrite(directory: Path, identity: Identity) -> None:
        if len(rewritten) == steps:
            raise KeyboardInterrupt
        rewritten.append(directory)
        rewrite_identity(directory, identity)

    patch.setattr(recovery, "rewrite_identity", rewrite)
    patch.setattr(RocksLogStore, "write", out_of_power)


# --- who votes afterwards ---------------------------------------------------------------------------------------------


def test_recovery_makes_surviving_members_voters_and_removes_non_members(tmp_path: Path) -> None:
    """One node was removed while it was away, and another was to join. Neither is a member in the log that is kept."""
    members = Configuration(voters=(1, 3, 4), learners=(6,), highest_id=6)
    best, learner = (disk(tmp_path, node, [1, 1], changed=members) for node in (1, 6))
    away, joining = disk(tmp_path, 2, [1]), disk(tmp_path, 7, [2, 2, 2], changed=members)
    plan = plan_recovery([best, learner, away, joining])
    assert plan.most_advanced_survivor.node == 1
    assert plan.configuration == Configuration(voters=(1, 6), highest_id=7)
    assert "nodes [2, 7]" in plan.explain()
    assert f"USED: {best}, {learner}. " in plan.explain()
    recover(plan)
    for directory, is_removed in ((best, False), (learner, False), (away, True), (joining, True)):
        identity = read_identity(directory)
        assert identity is not None
        assert identity.removed is is_removed


@pytest.mark.parametrize("steps", [0, 1, 2])
def test_interrupted_recovery_with_non_member_disks_can_be_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, steps: int
) -> None:
    members = Configuration(voters=(1, 3, 4), learners=(6,), highest_id=6)
    directories = [disk(tmp_path, node, [1, 1], changed=members) for node in (1, 6)]
    directories += [disk(tmp_path, 2, [1]), disk(tmp_path, 7, [2, 2, 2], changed=members)]
    with monkeypatch.context() as patch:
        lose_power_after(steps, patch)
        with pytest.raises(KeyboardInterrupt):
            recover(plan_recovery(directories))
    plan = plan_recovery(directories)
    assert plan.configuration.voters == (1, 6)
    recover(plan)
    identities = [read_identity(directory) for directory in directories]
    assert len({identity and identity.cluster_id for identity in identities[:2]}) == 1
    assert [identity and identity.removed for identity in identities] == [False, False, True, True]


def test_recovery_drops_witnesses_that_would_form_a_majority(tmp_path: Path) -> None:
    members = Configuration(voters=(1, 2, 3, 4, 5, 6), witnesses=(4, 5), highest_id=6)
    directories = [disk(tmp_path, node, [1], changed=members) for node in (3, 4, 5)]
    plan = plan_recovery(directories)
    assert plan.configuration == Configuration(voters=(3, 4), witnesses=(4,), highest_id=6)
    check(plan.configuration)
    assert "nodes [5]" in plan.explain()
    recover(plan)
    identities = [read_identity(directory) for directory in directories]
    assert [identity and identity.removed for identity in identities] == [False, False, True]


def test_recovery_accepts_a_disk_with_a_torn_unsynced_log_tail(tmp_path: Path) -> None:
    """Its log ends in pieces. Only what was never synced is missing there."""
    directory = disk(tmp_path, 1, [1, 1, 1])
    store = reopen(directory)
    store.write(None, [Entry(4, 1, EntryKind.COMMAND, b"synced")])
    store.sync()
    size = wal(directory / "log").stat().st_size
    store.write(None, [Entry(index, 1, EntryKind.COMMAND, bytes(5_000)) for index in (5, 6, 7)])
    after = tmp_path / "after" / "node-1"
    shutil.copytree(directory, after)
    store.close()
    log = wal(after / "log")
    log.write_bytes(log.read_bytes()[:size].ljust(size + 10_000, b"\0"))
    plan = plan_recovery([after])
    assert not plan.unreadable_directories
    assert plan.most_advanced_survivor.last_index == 4
