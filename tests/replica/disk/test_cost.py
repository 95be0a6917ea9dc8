"""The cost of snapshots, digests and transfers follows the change, not the size. A stall only slows applying."""

import random
from typing import Any

import pytest

from rayraft.raft.quorum import UNBOUNDED_INDEX
from rayraft.raft.types import AnyMessage, InstallSnapshot
from rayraft.replica.disk_state import DiskState
from rayraft.replica.snapshots import compaction_policy
from rayraft.storage.snapshot import inbox, manifest
from rayraft.storage.state.compaction import SpaceReclaimer
from rayraft.storage.state.state_db import RowReader, StateDatabase
from tests.replica.disk.support import DiskGroup, NewGroup, fill, with_an_empty_follower
from tests.support import until


def test_snapshots_and_state_digests_do_not_reread_unchanged_data(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    group, read, checksum = new_group(voters=(1,)), list[str](), manifest.checksum
    fill(group)
    group.snapshot()
    directory, old = group.files(1)
    inodes = {file.name: (directory / file.name).stat().st_ino for file in old}
    monkeypatch.setattr(manifest, "checksum", lambda stream, size: read.append(stream.name) or checksum(stream, size))  # type: ignore[func-returns-value]
    group.kill(1)
    group.start(1)
    directory, _ = group.files(1)
    inodes = {name: (directory / name).stat().st_ino for name in inodes}
    group.write(range(1000, 1020))
    group.snapshot()
    directory, new = group.files(1)
    assert {*new} > {*old}
    assert {name: (directory / name).stat().st_ino for name in inodes} == inodes
    assert read
    assert not [path for path in read if path.endswith(tuple(inodes))]
    monkeypatch.setattr(StateDatabase, "get", None)
    monkeypatch.setattr(RowReader, "scan", None)
    assert group[1].machine.digest()


class Link:
    """Counts the chunks for a follower, and loses and duplicates some."""

    def __init__(self, group: DiskGroup, node: int, seed: int = 0, loss: float = 0.0) -> None:
        self.bytes, self.first_at, self.snapshots = 0, 0.0, set[int]()
        self._group, self._node, self._rng, self._loss = group, node, random.Random(seed), loss
        group.lose = self._lose

    def _lose(self, message: AnyMessage) -> bool:
        if not isinstance(message, InstallSnapshot) or message.dst not in self._group.replicas:
            return False
        self.bytes, self.first_at = self.bytes + len(message.data), self.first_at or self._group.now
        self.snapshots.add(message.snapshot.index)
        if self._rng.random() < self._loss:
            self._group.wire.append(message)
        return self._rng.random() < self._loss


@pytest.mark.parametrize("seed", [1, 2])
def test_rate_limited_snapshot_transfer_completes_despite_lost_and_duplicated_chunks(
    new_group: NewGroup, seed: int
) -> None:
    group, node, size = with_an_empty_follower(new_group)
    link = Link(group, node, seed, loss=0.15 * (seed - 1))
    group.assert_matches_model()
    assert group.now - link.first_at >= 0.8 * size / 600_000
    assert (group[node].counters.snapshots_installed, group.elect().counters.snapshots_refused) == (1, 0)


def check_resuming(new_group: NewGroup, *, newer: bool) -> None:
    group, node, size = with_an_empty_follower(new_group)
    link = Link(group, node)
    group.until(lambda: link.bytes > 0.7 * size)
    group.kill(node)
    group.until(lambda: not group.elect().snapshots.sender.transfers_by_follower)
    if newer:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(compaction_policy, "first_index_for_followers", lambda *_: UNBOUNDED_INDEX)
            for key in range(1000, 1004):
                group.write([key])
            group.elect().snapshots.sender.stop_all()
            group.snapshot()
            group.elect().snapshots.sender.stop_all()
            group.elect().raft.report_snapshot(node, delivered=False)
    group.start(node)
    group.assert_matches_model()
    assert len(link.snapshots) == 1 + newer
    assert link.bytes < 1.3 * size, "files were sent twice"


@pytest.mark.long
@pytest.mark.parametrize("newer", [False, True], ids=["the same snapshot", "a newer snapshot"])
def test_restarted_follower_resumes_a_transfer_without_resending_files(new_group: NewGroup, newer: bool) -> None:
    check_resuming(new_group, newer=newer)


def test_planted_bug_discarding_the_files_of_a_partly_received_snapshot_is_caught(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inbox, "unusable_files", lambda manifest, directory: list(directory.glob("*")))
    with pytest.raises(AssertionError, match="sent twice"):
        check_resuming(new_group, newer=True)


def test_slow_leader_finishes_a_snapshot_transfer_before_it_steps_down(new_group: NewGroup) -> None:
    group, node, size = with_an_empty_follower(new_group)
    link, leader = Link(group, node), group.elect()
    group.until(lambda: link.bytes > 0.2 * size)
    leader.writes.watchdog.slow_turns.extend([group.now] * 3)
    group.until(lambda: leader.counters.handed_over)
    assert link.bytes >= size
    group.assert_matches_model()
    assert link.bytes < 1.2 * size


@pytest.mark.parametrize("is_flushing", [False, True], ids=["idle", "flushing"])
def test_slow_leader_steps_down_unless_rocksdb_is_flushing(new_group: NewGroup, is_flushing: bool) -> None:
    group = new_group()
    group.write(range(20))
    leader = group.elect()
    for key in range(5):
        if is_flushing:
            group.write(range(key, key + 20))
            group.databases[leader.raft.id]._source.flush()
        began = group.now
        group.now += 1.1 * leader.writes.watchdog.slow_turn_seconds
        leader.turn(began)
        group.step()
    assert bool(leader.counters.handed_over) != is_flushing
    group.assert_matches_model()


def test_snapshot_transfer_interrupted_by_a_leader_change_resends_at_most_one_snapshot(new_group: NewGroup) -> None:
    group, node, size = with_an_empty_follower(new_group)
    link = Link(group, node)
    group.until(lambda: link.bytes > 0.5 * size)
    group.stop(group.elect().raft.id)
    link.bytes = 0
    group.assert_matches_model()
    assert len(link.snapshots) == 1
    assert link.bytes < 1.2 * size


def check_transfer_under_load(new_group: NewGroup) -> None:
    group, node, _ = with_an_empty_follower(new_group)
    Link(group, node)
    leader = group.elect()
    group.until(lambda: leader.snapshots.sender.transfers_by_follower)
    for key in range(3):
        for _ in range(4):
            group.write([key])
        leader.snapshots.compaction.request_snapshot()
        while leader.snapshots.compaction.is_saving_snapshot:
            group.step(0.0)
    assert not group[node].counters.snapshots_installed
    group.assert_matches_model()
    assert group[node].counters.snapshots_installed == 1, "it needed another snapshot"


def test_follower_catches_up_from_the_log_after_a_long_snapshot_transfer(new_group: NewGroup) -> None:
    check_transfer_under_load(new_group)


@pytest.mark.long
def test_planted_bug_compacting_the_log_during_a_snapshot_transfer_is_caught(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compaction_policy, "first_index_for_followers", lambda *_: UNBOUNDED_INDEX)
    with pytest.raises(AssertionError, match="another snapshot"):
        check_transfer_under_load(new_group)


def check_stall(new_group: NewGroup, patch: pytest.MonkeyPatch) -> None:
    patch.setattr("rayraft.replica.replica.MAX_BUFFER_BYTES", 30_000)
    patch.setattr("rayraft.replica.disk_state.MAX_PAUSE_SECONDS", 0.0)  # so the stall outlasts many pauses
    group = new_group(max_apply_bytes=1)
    group.write(range(20))
    leader, answers = group.elect(), list[Any]()
    term, resume_at = leader.raft.term, group.now + 3 * leader.raft.config.election_timeout
    with pytest.MonkeyPatch.context() as stall:
        stall.setattr(group.databases[leader.raft.id], "is_busy", lambda: True)
        while group.now < resume_at:
            keys = list(range(first := 10 * len(answers) + 20, first + 10))
            group.counts |= dict.fromkeys(keys, 1)
            answers.append(group.caller.submit(leader, "write", keys))
            group.step(leader.raft.config.heartbeat_interval)
            leader.apply_pause.wait()
            assert leader.disk is not None
            assert leader.disk.rows.buffered_bytes < 45_000, "memory is not bounded"
        assert leader.raft.log.applied + 10 < leader.raft.log.commit
    group.assert_matches_model()
    assert (leader.raft.is_leader, leader.raft.term, all(answers)) == (True, term, True)


def test_rocksdb_write_stall_pauses_apply_but_keeps_leadership(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_stall(new_group, monkeypatch)


def test_planted_bug_applying_entries_during_a_rocksdb_write_stall_is_caught(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DiskState, "throttle", lambda *_: None)
    with pytest.raises(AssertionError, match="not bounded"):
        check_stall(new_group, monkeypatch)


def settled_bytes(group: DiskGroup) -> int:
    """Return the size of the next snapshot's files after all compactions."""
    database = group.databases[1]
    if database._reclaimer is not None:
        database._reclaimer.join()
    names = ("rocksdb.num-running-compactions", "rocksdb.compaction-pending")
    until(lambda: not any(map(database._source.property_int_value, names)))
    group.write([0])
    group.snapshot()
    return sum(file.size for file in group.files(1)[1])


@pytest.mark.parametrize("is_planted", [False, True], ids=["reclaimed", "planted"])
def test_dropping_a_disk_dict_frees_its_disk_space(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch, is_planted: bool
) -> None:
    monkeypatch.setattr("rayraft.storage.state.state_db.MIN_ROWS_TO_RECLAIM", 100)
    if is_planted:
        monkeypatch.setattr(SpaceReclaimer, "add_ranges", lambda *_: None)
    group = new_group(voters=(1,))
    fill(group)
    full = settled_bytes(group)
    group.caller.run(group[1], "drop")
    group.counts.clear()
    group.snapshot()
    assert (settled_bytes(group) > full / 10) == is_planted
    group.assert_matches_model()


@pytest.mark.long
@pytest.mark.parametrize("is_planted", [False, True], ids=["reclaimed", "planted"])
def test_disk_space_of_overwritten_values_is_reclaimed(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch, is_planted: bool
) -> None:
    if is_planted:
        monkeypatch.setattr("rayraft.storage.state.compaction.MAX_GARBAGE_FRACTION", 1.0)
    group, rng, sizes = new_group(voters=(1,)), random.Random(1), []
    for round in range(30):  # each file keeps one live value, so none becomes garbage as a whole
        group.write([1001 + 2 * round, *rng.sample(range(1, 100, 2), 40)])
        group.snapshot()
        if round % 3 == 2:
            sizes.append(settled_bytes(group))
    assert (min(sizes[-3:]) > 8 * 1500 * 80) == is_planted, sizes
    group.assert_matches_model()
