"""Repairs of earlier entries: no node takes such an entry for committed without the decision about it."""

import random

from rayraft.raft.quorum import UNBOUNDED_INDEX
from rayraft.raft.raft import Raft
from rayraft.raft.ready import RaftConfig
from rayraft.raft.repairs import Repair, Repairs, encode_repair
from rayraft.raft.types import (
    AppendEntries,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    HeartbeatResponse,
)
from rayraft.storage.memory import MemoryLogStore


def repair(at: int, index: int) -> Entry:
    return Entry(at, 1, EntryKind.REPAIR, encode_repair(Repair(index, skipped=(0, 0))))


def command(index: int) -> Entry:
    return Entry(index, 1, EntryKind.COMMAND, b"x")


def test_commit_index_stops_before_an_entry_until_the_later_entry_repairing_it_commits() -> None:
    repairs = Repairs([repair(8, 5), repair(9, 3)])
    assert repairs.lowest_target_index == 3
    assert repairs.safe_commit_index(2, 2) == 2
    assert repairs.safe_commit_index(9, 7) == 2
    assert repairs.safe_commit_index(9, 8) == 2
    assert repairs.safe_commit_index(9, 9) == 9
    assert (repairs.committed_repair_indexes(5, 9), repairs.committed_repair_indexes(5, 7)) == ([8], [])
    assert (repairs.last_repair_up_to(3), repairs.last_repair_up_to(5), repairs.last_repair_up_to(2)) == (9, 9, 0)


def test_truncated_repair_entry_no_longer_limits_the_commit_index() -> None:
    repairs = Repairs([repair(8, 5), repair(9, 3)])
    repairs.truncate(9)
    assert (repairs.lowest_target_index, repairs.safe_commit_index(8, 7)) == (5, 4)
    repairs.truncate(2)
    assert repairs.lowest_target_index == UNBOUNDED_INDEX


def test_restarted_node_applies_an_entry_only_after_the_later_entry_repairing_it_commits() -> None:
    store = MemoryLogStore(Configuration((1, 2, 3)))
    store.write(HardState(1, 0, 3), [command(1), command(2), command(3), repair(4, 2)])
    store.sync()
    raft = Raft(RaftConfig(1), store, random.Random(1), 0.0)
    ready = raft.ready()
    assert ready is not None
    assert [entry.index for entry in ready.committed] == [1]
    raft.advance(ready)
    raft.step(AppendEntries(1, 2, 1, 4, 1, 4))
    ready = raft.ready()
    assert ready is not None
    assert [entry.index for entry in ready.committed] == [2, 3, 4]


def test_follower_is_not_told_an_entry_is_committed_until_it_has_the_entry_repairing_it() -> None:
    """A follower that lacks the repair learns of no commit at that entry or after it."""
    store = MemoryLogStore(Configuration((1, 2, 3)))
    store.write(HardState(1, 0, 4), [command(1), command(2), command(3), repair(4, 2)])
    store.sync()
    raft = Raft(RaftConfig(1, max_append_bytes=1), store, random.Random(1), 0.0)
    raft.become_leader({2: (1, 1), 3: (4, 1)})
    raft.role = raft.role.LEADER
    raft.step(HeartbeatResponse(1, 2, 1))
    ready = raft.ready()
    assert ready is not None
    told = {m.dst: m.commit for m in [*ready.messages, *ready.messages_after] if isinstance(m, AppendEntries)}
    assert told == {2: 1, 3: 4}
