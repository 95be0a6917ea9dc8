"""Without headroom for a fork, a node reads its state in a thread and pauses, and keeps its part in Raft."""

import errno
import io
import os
import pickle
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO

import pytest

import rayraft
from rayraft.machine.pickling import recursion
from rayraft.machine.wire.requests import Consistency
from rayraft.raft.types import NodeId, SnapshotMeta
from rayraft.replica import Replica
from rayraft.replica.memory import forked, state_reader
from rayraft.replica.memory.pausing import ApplyPause, StateReaderThread
from rayraft.replica.memory.state_reader import StateReader
from rayraft.replica.snapshots import compaction, snapshotter
from rayraft.replica.snapshots.snapshotter import ForkSnapshotter, RetryWithoutFork, save_snapshot_in_process
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from tests import harness
from tests.replica.containers import GB, Container
from tests.replica.support import Caller, Group, ask, no_pause, result_of
from tests.support import until

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
META = SnapshotMeta(7, 2)
gate = threading.Event()  # reader threads wait for it


@pytest.fixture(autouse=True)
def container(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Container]:
    monkeypatch.setattr(forked.tempfile, "tempdir", str(tmp_path))  # type: ignore[attr-defined]
    container = Container(tmp_path / "container", monkeypatch)
    container.leave(1 << 20)
    gate.set()
    yield container
    gate.set()


class Tally:
    def __init__(self) -> None:
        self.count = 0

    def __getstate__(self) -> dict[str, Any]:
        if threading.current_thread().name == "rayraft-reader":
            assert gate.wait(60)
        return vars(self)

    @rayraft.command
    def add(self) -> int:
        self.count += 1
        return self.count

    @rayraft.query
    def get(self) -> int:
        return self.count


class Cramped(Group):
    """Nodes with the snapshotter and the digester of a real process."""

    def start(self, node: NodeId, **more: Any) -> None:
        store: Any = self.snapshots[node]
        if not isinstance(store, FileSnapshotStore):  # a restarted node keeps its store
            store = self.snapshots[node] = FileSnapshotStore(tempfile.mkdtemp())  # type: ignore[assignment]
            store.crash = store.discard_partial
        super().start(node, digester=StateReader(), **more)
        self.replicas[node].snapshots.compaction._snapshotter = ForkSnapshotter(store)

    def step(self, seconds: float = 0.01) -> None:
        if gate.is_set():  # simulated time must not outrun the threads
            for replica in self.replicas.values():
                replica.apply_pause.wait()
        super().step(seconds)


def eventually(result: Callable[[], Any]) -> Any:
    """Return the first result that is not None, even if it is false."""
    return until(lambda: None if (found := result()) is None else [found])[0]


def write(group: Group, count: int) -> Caller:
    caller = Caller(group, group.elect())
    for _ in range(count):
        caller.run(group.elect(), "add")
    return caller


def test_digests_and_snapshots_work_without_memory_to_fork(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.fork", lambda: pytest.fail("it forked"))
    group = Cramped(Tally, digest_entries=5, snapshot_entries=10)
    write(group, 25)
    group.until(lambda: all(each.status().checked and each.status().snapshot for each in group.replicas.values()))
    assert not any(each.status().divergence for each in group.replicas.values())
    group.kill(1)
    group.start(1)
    group.until(group.all_equal)


def test_leader_paused_for_a_snapshot_keeps_committing_but_applies_nothing() -> None:
    group = Cramped(Tally, max_clock_drift=0.01)
    caller, leader = write(group, 3), group.elect()
    term, index = leader.raft.term, leader.raft.log.applied
    gate.clear()
    leader.snapshots.compaction.request_snapshot()
    group.until(lambda: leader.apply_pause.readers)
    queries = [ask(leader, "get", reads=reads, max_age=60) for reads in Consistency]
    group.rest()
    command = caller.submit(leader, "add")
    group.rest(10)
    assert (leader.raft.term, leader.raft.is_leader) == (term, True)
    assert leader.raft.log.commit > leader.raft.log.applied == index
    assert not any([command, *queries])
    gate.set()
    group.until(lambda: all([command, *queries]) and leader.status().snapshot == index)
    assert result_of(command) == 4
    assert {result_of(query) for query in queries} <= {3, 4}


def test_leader_transfers_leadership_before_pausing_to_save_a_large_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshotter, "LARGE_STATE_BYTES", 0)
    assert_hands_over_before_it_pauses(Cramped(Tally, snapshot_entries=30))


def assert_hands_over_before_it_pauses(group: Group) -> None:
    caller, first = write(group, 1), group.elect()
    while not first.apply_pause.pause_count:
        caller.submit(group.elect(), "add")
        group.step()
        assert not (first.apply_pause.pause_count and first.raft.is_leader)
    group.until(lambda: first.status().snapshot)


@pytest.mark.parametrize(
    ("free", "survives_fork", "fork_error", "is_blamed"),
    [
        (1 << 20, True, 0, True),
        (1 << 20, False, 0, False),
        (100 * GB, False, 0, False),
        (100 * GB, True, errno.EAGAIN, False),
        (100 * GB, True, errno.ENOMEM, True),
    ],
)
def test_pause_is_blamed_on_memory_only_if_memory_prevented_the_fork(
    container: Container,
    monkeypatch: pytest.MonkeyPatch,
    free: int,
    survives_fork: bool,
    fork_error: int,
    is_blamed: bool,
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError(fork_error, "no fork")

    container.leave(free)
    monkeypatch.setattr(state_reader, "survives_fork", lambda: survives_fork)
    monkeypatch.setattr(state_reader, "fork", fail)
    pause = ApplyPause(harness.Group(1)[1])
    StateReader().start(bytes, pause.at(0))
    pause.wait()
    assert (pause.pause_count, pause.has_paused_for_memory) == (1, is_blamed)


def test_catching_up_node_does_not_pause_at_every_digest_entry() -> None:
    group = Group(Tally, digest_entries=5)
    for _ in range(8):
        write(group, 5)
        group.rest()
    node = group.followers()[0].raft.id
    group.kill(node)
    group.start(node, digester=StateReader())
    while not group.all_equal():
        group[node].apply_pause.wait()
        group.step()
    assert group[node].apply_pause.pause_count <= 2


@pytest.mark.long
def test_forked_snapshot_aborts_on_low_memory_and_retries_without_a_fork(container: Container, tmp_path: Path) -> None:
    store = FileSnapshotStore(tmp_path / "snapshots")
    saver, parent = ForkSnapshotter(store), os.getpid()

    def save(stream: BinaryIO) -> None:
        if os.getpid() != parent:
            container.leave(-1)
            threading.Event().wait()
        stream.write(b"state")

    container.leave(8 * GB)
    saver.begin(META, save, no_pause)
    with pytest.raises(RetryWithoutFork):
        eventually(saver.poll)
    container.leave(8 * GB)
    saver.begin(META, save, StateReaderThread.join)
    assert saver.poll() == META
    with store.load(META) as file:
        assert file.read() == b"state"


def test_snapshot_whose_fork_aborted_is_retried_automatically(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Group(Tally)
    write(group, 3)
    leader = group.elect()
    saver = group.snapshotters[leader.raft.id]

    def give_up() -> None:
        saver.close()
        del vars(saver)["poll"]
        raise RetryWithoutFork

    vars(saver)["poll"] = give_up
    leader.snapshots.compaction.request_snapshot()
    group.until(lambda: leader.status().snapshot)


def test_leader_transfers_leadership_before_retrying_a_hung_snapshot_even_of_small_state(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(snapshotter, "state_bytes", lambda: 0)
    group = Cramped(Tally, snapshot_entries=30)
    first: Any = group.elect()
    first.snapshots.compaction._snapshotter._reader.skips_next_fork = True
    assert_hands_over_before_it_pauses(group)


def test_search_for_the_cause_of_a_state_divergence_is_skipped_when_memory_is_low(container: Container) -> None:
    container.leave(-1)
    evidence: list[Any] = []
    group = Cramped(Tally, digest_entries=5)
    caller = write(group, 1)
    wrong = group.followers()[0]
    wrong.checks.divergence_check._on_divergence = evidence.append
    wrong.machine.machine._object.stray = 100  # in no result, so only a comparison of the states shows it
    for _ in range(6):
        caller.run(group.elect(), "add")
    group.until(lambda: wrong.checks.divergence_check.divergence)
    assert "not enough free memory" in str(wrong.checks.divergence_check.divergence)
    assert not evidence


class Witnessed:
    """Records on loading whether the object before it still lives."""

    previous: Callable[[], object] = staticmethod(lambda: None)

    def __init__(self) -> None:
        self.cycle = self

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, overlapped=Witnessed.previous() is not None)


class Holder(Tally):
    def __init__(self) -> None:
        super().__init__()
        self.part = Witnessed()


def test_the_old_state_is_freed_before_a_large_snapshot_is_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "LARGE_SNAPSHOT_BYTES", 0)
    group = Group(Holder)
    write(group, 1)
    leader: Replica = group.elect()
    leader.snapshots.compaction.request_snapshot()
    group.until(lambda: leader.status().snapshot)
    monkeypatch.setattr(Witnessed, "previous", weakref.ref(leader.machine.machine._object.part))
    leader.snapshots.compaction.load(leader.recorded_snapshot)
    assert not leader.machine.machine._object.part.overlapped


# --- the pickler's memo -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("free", "compact"), [(8 * GB, False), (1 << 20, True)])
def test_snapshot_uses_the_compact_pickle_memo_only_when_memory_is_low(
    container: Container, tmp_path: Path, free: int, compact: bool
) -> None:
    container.leave(free)
    seen: list[bool] = []
    store = FileSnapshotStore(tmp_path / "snapshots")
    save_snapshot_in_process(
        store, META, lambda _: seen.append(getattr(recursion._thread_state, "compact", False)), threading.Event()
    )
    assert seen == [compact]


def test_snapshot_without_enough_memory_raises_and_leaves_no_file(
    container: Container, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshotter, "MIN_MEMORY_BUDGET_BYTES", -GB)
    container.leave(-1)
    store = FileSnapshotStore(tmp_path / "snapshots")
    with pytest.raises(MemoryError, match="Give the node more memory"):
        save_snapshot_in_process(store, META, lambda stream: recursion.dump([1], stream), threading.Event())
    assert not list((tmp_path / "snapshots").iterdir())


def test_compact_pickle_memo_produces_the_same_bytes_as_the_default() -> None:
    shared = [[str(number)] for number in range(3000)]
    ring: list[Any] = []
    ring.append((ring, frozenset({"é"}), Tally()))
    value = [shared, shared[::-7], ring[0], ring, bytearray(b"x")]
    compact, ordinary = io.BytesIO(), io.BytesIO()
    with recursion.use_compact_pickle_memo():
        recursion.dump(value, compact)
    recursion._DeepPickler(ordinary, lambda _: NotImplemented).dump(value)
    assert compact.getvalue() == ordinary.getvalue()
    lists, some, member, cycle, _ = pickle.loads(compact.getvalue())
    assert some[0] is lists[-1]
    assert cycle[0] is member
    assert member[0] is cycle
