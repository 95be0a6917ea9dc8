"""`RaftLog`: the rules for the log of a follower and of a leader, as examples and against a plain list."""

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from rayraft.raft.log import RaftLog
from rayraft.raft.types import Entry, HardState, SnapshotMeta
from rayraft.storage.memory import MemoryLogStore
from tests.harness import EVERYTHING, entry, store_with
from tests.seeded import check_model
from tests.soak import Seeds


def log_with(*terms: int) -> RaftLog:
    return RaftLog(store_with(terms))


def terms_of(log: RaftLog) -> list[int | None]:
    return [log.term(index) for index in range(log.first_index(), log.last_index() + 1)]


def entries(first: int, *terms: int) -> list[Entry]:
    return [entry(index, term) for index, term in enumerate(terms, first)]


# --- examples ---------------------------------------------------------------------------------------------------------


def test_empty_log_matches_index_zero_and_term_zero() -> None:
    log = log_with()
    assert (log.first_index(), log.last_index(), log.last_term()) == (1, 0, 0)
    assert log.matches(0, 0)
    assert log.term(1) is None


def test_entries_are_appended_when_the_previous_index_and_term_match() -> None:
    log = log_with(1, 1)
    assert log.accept_from_leader(2, 1, entries(3, 2, 2)) == 4
    assert terms_of(log) == [1, 1, 2, 2]


@pytest.mark.parametrize(("prev_index", "prev_term"), [(3, 1), (2, 2), (9, 9)])
def test_append_after_a_gap_or_a_term_mismatch_is_rejected(prev_index: int, prev_term: int) -> None:
    log = log_with(1, 1)
    assert log.accept_from_leader(prev_index, prev_term, entries(prev_index + 1, 2)) is None
    assert terms_of(log) == [1, 1]


def test_conflicting_entry_truncates_and_replaces_the_log_suffix() -> None:
    log = log_with(1, 1, 1, 1)
    assert log.accept_from_leader(1, 1, entries(2, 1, 2)) == 3
    assert terms_of(log) == [1, 1, 2]
    assert (log.durable_index, log.write_issued_index) == (2, 2), "entry 3 is to be written again"
    assert log.take_unwritten_entries() == entries(3, 2)


def test_duplicate_append_does_not_truncate_the_log() -> None:
    log = log_with(1, 1, 1, 1)
    assert log.accept_from_leader(1, 1, entries(2, 1)) == 2
    assert log.accept_from_leader(0, 0, []) == 0
    assert terms_of(log) == [1, 1, 1, 1]
    assert log.take_unwritten_entries() == []


def test_committed_entries_are_never_replaced() -> None:
    log = log_with(1, 1)
    log.commit_to(2)
    with pytest.raises(AssertionError, match="conflicts with a committed entry"):
        log.accept_from_leader(1, 1, entries(2, 2))


def test_the_commit_index_never_passes_the_log_nor_goes_back() -> None:
    log = log_with(1, 1)
    assert log.commit_to(2)
    assert not log.commit_to(1)
    assert log.commit == 2
    with pytest.raises(AssertionError, match="Was the log lost"):
        log.commit_to(3)


def test_applied_index_never_passes_the_commit_index_or_regresses() -> None:
    log = log_with(1, 1)
    log.commit_to(1)
    with pytest.raises(AssertionError):
        log.applied_to(2)
    log.applied_to(1)
    with pytest.raises(AssertionError):
        log.applied_to(0)


def test_commit_index_is_restored_on_restart_and_capped_at_the_last_index() -> None:
    store = store_with([1, 1])
    store.write(HardState(1, 0, commit=2), [])
    assert RaftLog(store).commit == 2
    store.write(HardState(1, 0, commit=9), [])
    assert RaftLog(store).commit == 2


def test_each_unwritten_entry_is_handed_to_storage_once() -> None:
    log = log_with()
    log.append(entries(1, 1, 1))
    assert log.take_unwritten_entries() == entries(1, 1, 1)
    log.append(entries(3, 1))
    assert log.take_unwritten_entries() == entries(3, 1)
    assert log.take_unwritten_entries() == []


def test_finished_disk_write_of_truncated_entries_does_not_advance_the_durable_index() -> None:
    log = log_with(1)
    log.append(entries(2, 2, 2))
    log.take_unwritten_entries()
    log.accept_from_leader(1, 1, entries(2, 3, 3))
    log.stable_to(3, 2)
    assert log.durable_index == 1
    log.take_unwritten_entries()
    log.stable_to(3, 3)
    assert log.durable_index == 3


def test_log_read_respects_the_byte_limit_but_returns_at_least_one_entry() -> None:
    for log in (log_with(1, 1, 1), log_with()):
        if not log.last_index():
            log.append(entries(1, 1, 1, 1))
        size = entry(1, 1).size
        assert log.entries(1, 0) == entries(1, 1)
        assert log.entries(1, 2 * size) == entries(1, 1, 1)
        assert log.entries(1, 2 * size - 1) == entries(1, 1)
        assert log.entries(2, EVERYTHING, 3) == entries(2, 1)
        assert log.entries(4, EVERYTHING) == []


def test_conflict_hint_gives_the_first_index_of_the_conflicting_term() -> None:
    log = log_with(1, 1, 2, 2, 2, 3)
    assert log.conflict_hint(9) == (0, 7), "too short"
    assert log.conflict_hint(6) == (3, 6)
    assert log.conflict_hint(4) == (2, 3)
    assert log.conflict_hint(2) == (1, 1)
    log.commit_to(3)
    assert log.conflict_hint(5) == (2, 4), "what is committed needs no search"


def test_a_leader_finds_the_last_entry_of_a_term() -> None:
    log = log_with(1, 1, 3, 3, 5)
    found = {term: log.last_index_of_term(term, upto=5) for term in range(1, 7)}
    assert found == {1: 2, 2: None, 3: 4, 4: None, 5: 5, 6: None}
    assert log.last_index_of_term(3, upto=3) == 3
    assert log.last_index_of_term(5, upto=4) is None


def test_a_log_is_up_to_date_by_term_first_and_length_second() -> None:
    log = log_with(1, 2, 2)
    assert [log.is_up_to_date(*last) for last in ((3, 2), (4, 2), (1, 3))] == [True] * 3
    assert [log.is_up_to_date(*last) for last in ((2, 2), (9, 1), (0, 0))] == [False] * 3


def test_log_cache_evicts_entries_once_they_are_durable_and_applied() -> None:
    store = MemoryLogStore()
    log = RaftLog(store, cache_bytes=100)
    log.append(entries(1, *[1] * 20))
    store.write(HardState(1), log.take_unwritten_entries())
    log.commit_to(20)
    log.applied_to(20)
    assert len(log._tail) == 20, "not yet durable"
    log.stable_to(20, 1)
    log.applied_to(20)
    assert sum(e.size for e in log._tail) <= 50
    assert log.entries(1, EVERYTHING)[0] == entry(1, 1), "read from the store"
    log.check()


def test_restoring_a_snapshot_resets_the_log_to_the_snapshot_index() -> None:
    store = store_with([1, 1, 1])
    log = RaftLog(store)
    log.append(entries(4, 2))
    log.restore(SnapshotMeta(9, 3))
    assert (log.last_index(), log.last_term(), log.commit, log.durable_index) == (9, 3, 9, 9)
    assert log.accept_from_leader(9, 3, entries(10, 3)) == 10, "even before the store has followed"
    store.install(SnapshotMeta(9, 3), HardState(3))
    log.applied_to(9)
    assert log.take_unwritten_entries() == entries(10, 3)
    log.check()


# --- against a plain list ---------------------------------------------------------------------------------------------


class LogAgainstList(RuleBasedStateMachine):
    """The model: a list of all entries ever, and five numbers."""

    @initialize(cache_bytes=st.sampled_from([0, 60, 200, 1 << 20]))
    def start(self, cache_bytes: int) -> None:
        self.store = MemoryLogStore()
        self.cache_bytes = cache_bytes
        self.log = RaftLog(self.store, cache_bytes=cache_bytes)
        self.model: list[Entry] = []
        self.term = 1
        self.commit = self.applied = self.stable = self.first = 0
        self.first = 1

    @rule(raise_term=st.booleans(), count=st.integers(1, 4))
    def lead(self, raise_term: bool, count: int) -> None:
        self.term += raise_term
        fresh = entries(len(self.model) + 1, *[self.term] * count)
        self.log.append(fresh)
        self.model += fresh

    @rule(data=st.data(), count=st.integers(0, 5))
    def follow(self, data: st.DataObject, count: int) -> None:
        """Take entries from a leader whose log agrees up to the commit index or further, and may differ after that."""
        prev = data.draw(st.integers(self.commit, len(self.model)))
        same = data.draw(st.integers(0, count))
        sent = self.model[prev : prev + same]
        if len(sent) < count and len(sent) == same and data.draw(st.booleans()):
            self.term += 1
            sent = sent + entries(prev + same + 1, *[self.term] * (count - same))
        assert self.log.accept_from_leader(prev, self.term_at(prev), sent) == prev + len(sent)
        if sent and sent[-1] not in self.model:
            self.model[prev:] = sent
            self.stable = min(self.stable, prev + same)

    @rule(ahead=st.integers(1, 3), back=st.integers(0, 10))
    def refuse(self, ahead: int, back: int) -> None:
        last = len(self.model)
        assert self.log.accept_from_leader(last + ahead, self.term, entries(last + ahead + 1, self.term)) is None
        prev = max(self.commit, last - back)
        if prev > self.commit:
            assert self.log.accept_from_leader(prev, self.term + 1, []) is None
            term, first = self.log.conflict_hint(prev)
            assert term == self.term_at(prev)
            assert first == max(self.commit + 1, min(e.index for e in self.model if e.term == term))

    @rule()
    def write(self) -> None:
        if fresh := self.log.take_unwritten_entries():
            self.store.write(HardState(self.term, 0, self.commit), fresh)
            self.store.sync()
            self.log.stable_to(fresh[-1].index, fresh[-1].term)
        self.stable = len(self.model)

    @rule(steps=st.integers(0, 4))
    def commit_some(self, steps: int) -> None:
        self.commit = min(self.commit + steps, len(self.model))
        self.log.commit_to(self.commit)

    @rule(steps=st.integers(0, 4))
    def apply_some(self, steps: int) -> None:
        self.applied = min(self.applied + steps, self.commit)
        self.log.applied_to(self.applied)

    @rule(keep=st.integers(0, 2))
    def compact(self, keep: int) -> None:
        index = min(self.applied, self.stable)
        if index > self.store.snapshot().index:
            self.first = max(self.first, index + 1 - keep)
            self.store.compact(SnapshotMeta(index, self.term_at(index)), self.first)

    @rule(ahead=st.integers(1, 3))
    def install(self, ahead: int) -> None:
        """Install a snapshot that is ahead of the whole log."""
        self.term += 1
        index = len(self.model) + ahead
        self.model += entries(len(self.model) + 1, *[self.term] * ahead)
        snapshot = SnapshotMeta(index, self.term)
        self.log.restore(snapshot)
        self.store.install(snapshot, HardState(self.term, 0, index))
        self.log.applied_to(index)
        self.commit = self.applied = self.stable = index
        self.first = index + 1

    @precondition(lambda self: self.stable == len(self.model))
    @rule()
    def restart(self) -> None:
        self.store.write(HardState(self.term, 0, self.commit), [])
        self.store.sync()
        self.log = RaftLog(self.store, cache_bytes=self.cache_bytes)
        self.applied = self.store.snapshot().index
        assert self.log.commit == self.commit

    def term_at(self, index: int) -> int:
        return self.model[index - 1].term if index else 0

    @invariant()
    def watermarks_agree(self) -> None:
        self.log.check()
        self.store.check()
        assert (self.log.first_index(), self.log.last_index()) == (self.first, len(self.model))
        assert (self.log.commit, self.log.applied, self.log.durable_index) == (self.commit, self.applied, self.stable)
        assert self.log.last_term() == self.term_at(len(self.model))
        assert self.log._tail_bytes == sum(e.size for e in self.log._tail)

    @invariant()
    def entries_agree(self) -> None:
        """Read the log in pieces, also across the border between store and memory."""
        found: list[Entry] = []
        while self.first + len(found) <= len(self.model):
            piece = self.log.entries(self.first + len(found), 45)
            assert piece, "the log ends too early"
            found += piece
        assert found == self.model[self.first - 1 :]
        assert [self.log.term(e.index) for e in found] == [e.term for e in found]
        assert self.log.term(self.first - 1) == self.term_at(self.first - 1)

    @invariant()
    def terms_are_found(self) -> None:
        held = self.model[self.first - 1 :]
        for term in {e.term for e in held} | {self.term + 1}:
            last = max((e.index for e in held if e.term == term), default=None)
            assert self.log.last_index_of_term(term, len(self.model)) == last


def test_log_matches_a_list(seeds: Seeds) -> None:
    check_model(LogAgainstList, seeds(60, soak=400), steps=40)
