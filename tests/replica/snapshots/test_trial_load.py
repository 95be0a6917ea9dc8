"""A snapshot that cannot be unpickled does not replace the log."""

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import cloudpickle
import pytest

import rayraft
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.wire.requests import Status, encode_open_session, encode_request
from rayraft.ray.process.service import NodeService
from rayraft.ray.spec import NodeSpec
from rayraft.replica.memory import state_reader
from rayraft.replica.snapshots import compaction, trial_load
from tests.support import until

pytestmark = pytest.mark.long


class Declined(Exception):
    def __init__(self, code: int = 402, *, card: str) -> None:
        super().__init__(code, card)


class Outdated:
    def __getstate__(self) -> dict[str, int]:
        return {"size": 1}

    def __setstate__(self, state: dict[str, int]) -> None:
        self.length = state["length"]


class Misreduced:
    def __init__(self, size: int = 1) -> None:
        self.size = size

    def __reduce__(self) -> tuple[Any, ...]:
        return Misreduced, (1, 2)


class Proxy:
    def __init__(self) -> None:
        self.target = "text"

    def __getattr__(self, name: str) -> Any:
        return getattr(self.target, name)


class Index:
    def __init__(self) -> None:
        self.rows = rayraft.DiskDict({number: bytes(10_000) for number in range(100)})

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.rows = state["rows"]
        assert self.rows[0]


class NotForkSafe:
    def __getstate__(self) -> int:
        return 1

    def __setstate__(self, _: int) -> None:
        if str(os.getpid()) != os.environ["NODE_PID"]:
            os._exit(1)


class Offline:
    def __init__(self) -> None:
        self.printer = "lp0"

    def __setstate__(self, _: Any) -> None:
        raise OSError("no printer")


class Shelf:
    def __init__(self) -> None:
        self.items: list[Any] = []

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.items = state["items"]
        assert all(item[0] for item in self.items if isinstance(item, str))

    @rayraft.command
    def add(self, kind: str) -> None:
        kinds = {"exception": lambda: Declined(card="x"), "proxy": Proxy, "rows": Index, "crash": NotForkSafe}
        kinds |= {
            "setstate": Outdated,
            "reduce": Misreduced,
            "resource": Offline,
            "own": str,
            "large": lambda: bytes(1 << 20),
        }
        self.items.append(kinds[kind]())

    @rayraft.command
    def pop(self) -> None:
        self.items.pop()


class CorrectedShelf(Shelf):
    def __setstate__(self, state: dict[str, Any]) -> None:
        self.items = [item or "untitled" for item in state["items"]]  # so the logged digests do not match


class Node:
    def __init__(self, directory: Path) -> None:
        founding, config = cloudpickle.dumps((Shelf, (), {})), rayraft.Settings().replica_config(1)
        self.spec = NodeSpec("g", 1, str(directory), founding, config, niceness=None, links=False)
        self.service, self.nonce = NodeService(self.spec), 0
        self.service.format("c", (1,))
        self.service.seal()

    def restart(self, cls: type = Shelf) -> None:
        self.service.stop()
        self.service = NodeService(replace(self.spec, machine=cloudpickle.dumps((cls, (), {}))))

    def _open_session(self) -> int:
        self.nonce += 1
        reply = self.service.submit(encode_open_session(self.nonce, 0))
        return int.from_bytes(reply[1:], "little") if reply[0] == Status.OK else 0

    def run(self, method: str, *args: Any) -> None:
        self.service.campaign()
        reply = self.service.submit(encode_request(until(self._open_session), 1, 0, [encode_call(method, args, {})]))
        assert reply[0] == Status.OK, Status(reply[0])
        unwrap_result(decode_results(reply[1:])[0])

    def status(self) -> Any:
        return self.service.report().replica

    def snapshot_error(self) -> str:
        index = self.service.take_snapshot()
        until(lambda: self.status().snapshot >= index or self.status().snapshot_error)
        return self.status().snapshot_error


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    monkeypatch.setenv("NODE_PID", str(os.getpid()))
    made = Node(tmp_path / "node")
    yield made
    made.service.stop()


@pytest.mark.parametrize("can_fork", [True, False])
@pytest.mark.parametrize(
    ("kind", "cause"),
    [
        ("reduce", "Misreduced.__init__"),
        ("setstate", "in __setstate__"),
        ("resource", "no printer"),
        ("own", "IndexError"),
    ],
)
def test_state_that_cannot_be_unpickled_survives_by_its_log(
    node: Node, kind: str, cause: str, can_fork: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_reader, "has_memory_to_fork", lambda _: can_fork)
    node.run("add", kind)
    assert cause in node.snapshot_error()
    node.restart()
    node.run("pop")
    assert node.snapshot_error() == ""


@pytest.mark.parametrize("kind", ["rows", "crash", "exception", "proxy"])
def test_state_that_loads_only_outside_a_fork_or_with_the_fallback_is_saved(node: Node, kind: str) -> None:
    node.run("add", kind)
    assert node.snapshot_error() == ""
    node.restart()
    node.run("pop")


def test_snapshot_without_the_memory_for_its_trial_does_not_replace_the_log(node: Node) -> None:
    node.run("add", "large")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(state_reader, "has_memory_to_fork", lambda _: False)
        patch.setattr(trial_load, "MIN_TRIAL_BYTES", 1000)
        patch.setattr(trial_load, "heap_bytes", lambda: 0)
        patch.setattr(trial_load, "headroom", lambda: 100_000)
        assert "Give the node more memory" in node.snapshot_error()
    node.restart()
    node.run("pop")
    assert node.snapshot_error() == ""


def test_corrected_class_opens_a_snapshot_that_had_no_trial(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "trial_for", lambda _: None)
    node.run("add", "own")
    assert node.snapshot_error() == ""
    node.restart()
    assert isinstance(node.service.report().error, rayraft.ClassNotLoadable)
    node.restart(CorrectedShelf)
    node.run("pop")


def test_backup_that_could_not_be_restored_fails(node: Node) -> None:
    node.run("add", "setstate")
    ticket = node.service.backup_begin()
    with pytest.raises(rayraft.StorageError, match="pickled but not unpickled"):
        until(lambda: node.service.backup_header(ticket))
