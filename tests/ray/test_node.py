"""Operators' questions do not keep a node from its work."""

import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from rayraft.errors import StorageError
from rayraft.machine.hashing.state_digests import StateDigests
from rayraft.ray.process.service import NodeService
from rayraft.ray.spec import NodeState
from tests.disks.support import Order, node_on, numbers_of

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeService]:
    with node_on(Order(directory=str(tmp_path / "node-1"))) as node:
        node.format("c1", (1,))
        node.seal()
        assert numbers_of(node) == []  # so it leads
        yield node


def at_once(node: NodeService) -> tuple[int, bytes]:
    found: tuple[int, bytes] = node.lifecycle.running_loop().run(
        lambda r: (r.raft.log.applied, r.machine.digests.for_operators())
    )
    return found


def test_node_keeps_serving_while_its_digest_is_computed(
    node: NodeService, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected, really = at_once(node), StateDigests.for_operators
    begun, may_end = tmp_path / "begun", tmp_path / "may end"
    for path in (begun, may_end):
        os.mkfifo(path)

    def slow(digests: StateDigests) -> bytes:
        begun.write_bytes(b"!")
        may_end.read_bytes()
        return really(digests)

    monkeypatch.setattr(StateDigests, "for_operators", slow)
    with ThreadPoolExecutor(1) as caller:
        digest = caller.submit(node.digest)
        assert begun.read_bytes() == b"!"
        try:
            assert numbers_of(node) == []
            assert not digest.done()
        finally:
            may_end.write_bytes(b"!")
        assert digest.result() == expected


def test_failed_digest_raises_storage_error(node: NodeService, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(digests: StateDigests) -> bytes:
        raise ValueError("no order among these keys")

    monkeypatch.setattr(StateDigests, "for_operators", fail)
    with pytest.raises(StorageError, match="no order among these keys"):
        node.digest()


def test_hung_digest_times_out_with_storage_error(node: NodeService, monkeypatch: pytest.MonkeyPatch) -> None:
    may_end = threading.Event()

    def hang(digests: StateDigests) -> bytes:
        may_end.wait(60)
        return b"late"

    monkeypatch.setattr(StateDigests, "for_operators", hang)
    monkeypatch.setattr("rayraft.ray.process.service.DIGEST_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr("rayraft.replica.memory.state_reader.MAX_LOCK_WAIT_SECONDS", 0.0)
    with pytest.raises(StorageError, match="hung for"):
        node.digest()
    may_end.set()


def test_a_node_with_too_large_an_object_warns_and_stays_healthy(
    node: NodeService, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert node.lifecycle.size_monitor is not None
    monkeypatch.setattr("rayraft.ray.process.oom.state_bytes", lambda: 1 << 50)
    node.lifecycle.size_monitor.check()
    report = node.report()
    assert "DiskDict" in report.memory_warning
    assert (report.state, report.error) == (NodeState.RUNNING, None)
    assert any("DiskDict" in what for _, what, _ in node.events())
