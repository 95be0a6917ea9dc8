"""Every operation that reads the whole state of a node handles a failed fork or child by the same rules."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from rayraft.errors import QueryAborted, StorageError
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.sharding.routes import PEEK_QUERY
from rayraft.machine.wire.requests import encode_queries, pack_calls
from rayraft.ray.process.service import NodeService
from rayraft.replica import Replica
from rayraft.replica.faults.divergence import Verdict
from rayraft.replica.memory import forked, headroom, state_reader
from rayraft.replica.memory.pausing import ApplyPause
from tests.disks.support import Order, node_on, numbers_of
from tests.support import until

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
Read = Callable[[NodeService], bool]  # runs the operation once, and returns whether it succeeded

LOSSES: dict[str, Callable[[], Any]] = {
    "death": lambda: os.kill(os.getpid(), signal.SIGTERM),
    "deadlock": lambda: threading.Event().wait(),
    "stop": lambda: os.kill(os.getpid(), signal.SIGSTOP),
}


class Attempts:
    """Records how each read is attempted, and makes children fail."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.made: list[str] = []
        self.children: list[forked.ForkedChild] = []
        self.fault = ""
        self._now = 0.0
        pause = ApplyPause.pause_for_reader

        def record_pause(*args: Any, **options: Any) -> None:
            self.made.append("pause")
            pause(*args, **options)

        patch.setattr(ApplyPause, "pause_for_reader", record_pause)
        patch.setattr(state_reader, "fork", self._fork)
        patch.setattr(state_reader, "time", self)
        patch.setattr(headroom, "heap_bytes", lambda: (1 if self.fault == "no headroom" else -1) << 70)
        patch.setattr(forked, "headroom", lambda: -1 if self.fault == "out of memory" else 1 << 40)

    def _fork(self, work: Callable[[], bytes], **options: Any) -> forked.ForkedChild:
        self.made.append("fork")
        if self.fault == "refused":
            raise OSError("cannot allocate memory")
        self.children.append(forked.fork(LOSSES.get(self.fault, signal.pause) if self.fault else work, **options))
        return self.children[-1]

    def monotonic(self) -> float:
        self._now += 1e9 if self.fault == "hang" and "pause" not in self.made else 0.0
        return self._now

    def run(self, read: Read, node: NodeService, fault: str = "") -> tuple[bool, list[str]]:
        self.made, self.fault = [], fault
        return read(node), self.made


@pytest.fixture
def attempts(monkeypatch: pytest.MonkeyPatch) -> Attempts:
    return Attempts(monkeypatch)


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[NodeService]:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))  # so children do not queue behind those of other tests
    with node_on(Order(directory=str(tmp_path / "node-1"))) as node:
        node.format("c1", (1,))
        node.seal()
        assert numbers_of(node) == []
        yield node
        until(lambda: on(node, lambda replica: not replica.apply_pause.readers))
        on(node, Replica.check)


def on(node: NodeService, function: Callable[[Replica], Any]) -> Any:
    return node.lifecycle.running_loop().run(function)


def append_entry(node: NodeService) -> int:
    """Append a verdict that has no effect, so that there is something new to save."""
    index: int = on(node, lambda replica: replica.raft.propose_digest(msgspec.msgpack.encode(Verdict(0, (), {}))))
    until(lambda: on(node, lambda replica: replica.raft.log.applied >= index))
    return index


def snapshot(node: NodeService) -> bool:
    index = append_entry(node)
    node.take_snapshot()
    until(
        lambda: on(
            node,
            lambda replica: not (replica.snapshots.compaction.is_saving_snapshot or replica.snapshots.compaction.busy),
        )
    )
    return bool(on(node, lambda replica: replica.recorded_snapshot.index >= index))


def backup(node: NodeService) -> bool:
    ticket = node.backup_begin()
    try:
        until(lambda: node.backup_header(ticket))
    except StorageError:
        return False
    node.backup_end(ticket)
    return True


def periodic_digest(node: NodeService) -> bool:
    index = on(node, lambda replica: replica.raft.propose_digest(b""))
    until(lambda: on(node, lambda replica: replica.checks.divergence_check.last_decided_index >= index))
    return bool(on(node, lambda replica: replica.checks.divergence_check.verified_index >= index))


def requested_digest(node: NodeService) -> bool:
    try:
        return bool(node.digest()[1] == on(node, lambda replica: replica.machine.digests.for_operators()))
    except StorageError:
        return False


def slow_query(node: NodeService) -> bool:
    on(node, lambda replica: replica.reads.query_runner._slow_methods.add("all"))
    try:
        return numbers_of(node) == []
    except QueryAborted:
        return False


READS = [snapshot, backup, periodic_digest, requested_digest, slow_query]


@pytest.mark.parametrize("read", READS)
def test_reading_the_full_state_falls_back_to_pausing_the_node_if_fork_fails(
    read: Read, node: NodeService, attempts: Attempts
) -> None:
    assert attempts.run(read, node, "no headroom") == (True, ["pause"])
    assert attempts.run(read, node, "refused") == (True, ["fork", "pause"])
    assert attempts.run(read, node) == (True, ["fork"])


@pytest.mark.parametrize("read", [snapshot, backup, requested_digest])
def test_reading_the_full_state_is_retried_without_fork_if_the_child_runs_out_of_memory(
    read: Read, node: NodeService, attempts: Attempts
) -> None:
    assert attempts.run(read, node, "out of memory") == (True, ["fork", "pause"])
    assert attempts.run(read, node) == (True, ["fork"])


def test_next_periodic_digest_avoids_fork_after_the_forked_child_ran_out_of_memory(
    node: NodeService, attempts: Attempts
) -> None:
    assert attempts.run(periodic_digest, node, "out of memory") == (False, ["fork"])
    assert attempts.run(periodic_digest, node, "out of memory") == (True, ["pause"])
    assert attempts.run(periodic_digest, node) == (True, ["fork"])


def test_a_query_that_exhausts_memory_is_not_retried_in_the_node(node: NodeService, attempts: Attempts) -> None:
    assert attempts.run(slow_query, node, "out of memory") == (False, ["fork"])
    assert attempts.run(slow_query, node) == (True, ["fork"])


@pytest.mark.long
@pytest.mark.parametrize("read", [snapshot, backup, periodic_digest, requested_digest])
def test_forked_child_that_hangs_while_reading_the_state_is_killed(
    read: Read, node: NodeService, attempts: Attempts
) -> None:
    # The state has moved on since a periodic digest began, so only the next one can take its place.
    expected = (False, ["fork"]) if read is periodic_digest else (True, ["fork", "pause"])
    assert attempts.run(read, node, "hang") == expected
    until(lambda: all(child.has_ended() for child in attempts.children))
    for _ in range(2):
        assert attempts.run(read, node) == (True, ["pause"])


@pytest.mark.skipif(not Path("/proc/self/wchan").exists(), reason="needs Linux")
@pytest.mark.parametrize("fault", LOSSES)
@pytest.mark.parametrize("read", [snapshot, backup, requested_digest, slow_query])
def test_node_does_the_work_of_a_lost_child_and_never_forks_again(
    read: Read, fault: str, node: NodeService, attempts: Attempts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forked, "STALL_SECONDS", 0.05)
    assert attempts.run(read, node, fault) == (True, ["fork", "pause"])
    for later in READS:
        assert attempts.run(later, node) == (True, ["pause"])


def test_every_peek_runs_in_a_child(node: NodeService, attempts: Attempts) -> None:
    def peek(node: NodeService) -> bool:
        reply = node.query(encode_queries(pack_calls([encode_call(PEEK_QUERY, (lambda _: os.getpid(),), {})])))
        return bool(unwrap_result(decode_results(reply[1:])[0]) == (attempts.children[-1].pid,))

    for _ in range(2):
        assert attempts.run(peek, node) == (True, ["fork"])
