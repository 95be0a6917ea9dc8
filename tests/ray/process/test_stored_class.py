"""Nodes whose class is edited while they are down, also with data of an older release. Without Ray."""

import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import cloudpickle
import msgspec
import pytest

from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.code import modules
from rayraft.machine.code.classes import pack_class, with_new_attribute_values
from rayraft.machine.code.fingerprint import edited_parts, fingerprint_class
from rayraft.machine.code.modules import uninstall_overlay
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.user_code import is_user_code_running
from rayraft.machine.wire.requests import Status, encode_open_session, encode_request
from rayraft.raft.ready import RaftConfig
from rayraft.ray.process import node_disk
from rayraft.ray.process.service import NodeService
from rayraft.ray.spec import NodeSpec, NodeState
from rayraft.ray.startup.initial_class import CLASS_FILE, INITIAL_CLASS_FILE
from rayraft.replica import Replica, ReplicaConfig
from rayraft.storage.guards.identity import read_identity, rewrite_identity
from tests.support import until

SCRIPT = """
import rayraft
class Tally:
    def __init__(self, first=0):
        self.total = first

    @rayraft.command
    def add(self, number):
        self.total += number * 1
        return self.total
"""
EDITED = SCRIPT.replace("* 1", "* 100")
MORE = (
    EDITED.replace("self.total = first", "self.total = first; self.seen = []")
    + """
    @rayraft.command
    def note(self, number):
        self.seen.append(number)
        return self.total, self.seen
"""
)


def tally(text: str) -> type:
    scope: dict[str, Any] = {"__name__": "__main__"}
    exec(text, scope)
    cls: type = scope["Tally"]
    return cls


class Alone:
    """The only node of its group, and its only client."""

    def __init__(self, directory: Path, cls: type) -> None:
        config = ReplicaConfig(RaftConfig(1, election_timeout=0.3, heartbeat_interval=0.03), snapshot_trailing=0)
        machine = cloudpickle.dumps((cls, (), {}))
        self.node = NodeService(NodeSpec("g", 1, str(directory), machine, config, niceness=None, links=False))
        if self.node.report().state is NodeState.BLANK:
            assert self.node.format("c", (1,)).error is None
            self.node.seal()
        assert self.node.report().error is None
        self.node.campaign()
        self.session, self.number = 0, 0

    def run(self, method: str, *args: Any) -> Any:
        if not self.session:
            self.session = int.from_bytes(self._send(lambda nonce: encode_open_session(nonce, 0))[1:], "little")
        self.number += 1
        request = encode_request(self.session, self.number, self.number - 1, [encode_call(method, args, {})])
        return unwrap_result(decode_results(self._send(lambda _: request)[1:])[0])

    def _send(self, request: Callable[[int], bytes]) -> bytes:
        nonces = itertools.count(1)

        def answer() -> bytes | None:
            found: bytes = self.node.submit(request(next(nonces)))
            return found if found[0] == Status.OK else None

        found: bytes = until(answer)
        return found

    def upgrade(self, cls: type) -> int:
        overlay = modules.Overlay.current
        uninstall_overlay()  # as in the process that orders the upgrade
        packed = pack_class(cls)
        if overlay is not None:
            overlay.install()
        packed = with_new_attribute_values(packed, self.node.new_attributes(packed).values)
        version: int = self.run(UPGRADE_COMMAND, self.node.prepare_upgrade(packed), packed)
        return version

    def differs_from(self, cls: type) -> list[str]:
        there = self.node.code([])
        return edited_parts(there.parts, fingerprint_class(cls, there.modules, {}).parts)


Start = Callable[[type], Alone]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Ends the node that runs, and starts it anew on its disk."""
    running: list[Alone] = []

    def end() -> None:
        for alone in running:
            alone.node.stop()
        running.clear()

    def start(cls: type) -> Alone:
        end()
        running.append(Alone(tmp_path / "node", cls))
        return running[0]

    yield start
    end()
    uninstall_overlay()


@pytest.mark.long
def test_log_is_replayed_with_the_code_that_wrote_it(start: Start) -> None:
    assert start(tally(SCRIPT)).run("add", 5) == 5
    node = start(tally(EDITED))
    assert node.differs_from(tally(SCRIPT)) == []
    assert node.differs_from(tally(EDITED)) == ["Tally.add"]
    assert node.run("add", 1) == 6
    assert node.upgrade(tally(EDITED)) == 1
    assert node.differs_from(tally(EDITED)) == []
    assert node.run("add", 1) == 106
    node = start(tally(MORE))
    assert node.run("add", 1) == 206
    assert node.upgrade(tally(MORE)) == 2
    assert node.run("note", 7) == (206, [7])
    for text in (SCRIPT, EDITED, MORE):
        assert start(tally(text)).run("add", 0) == 206
    snapshot = start(tally(SCRIPT)).node
    snapshot.take_snapshot()
    until(lambda: snapshot.report().replica.snapshot > 0)  # type: ignore[union-attr]
    node = start(tally(SCRIPT))
    assert node.run("note", 8) == (206, [7, 8])
    assert node.differs_from(tally(MORE)) == []


@pytest.fixture
def unrecorded_results(monkeypatch: pytest.MonkeyPatch) -> None:
    """Log no results, as older releases did. Otherwise a replay with other code would stop before it shows any."""
    monkeypatch.setattr(Replica, "enable_agreement", lambda replica, salt: None)


@pytest.mark.usefixtures("unrecorded_results")
def test_planted_bug_that_does_not_store_the_class_is_caught(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_disk, "founding_machine", lambda directory: None)
    monkeypatch.setattr(node_disk, "store_initial_class", lambda directory, machine: machine)
    start(tally(SCRIPT)).run("add", 5)
    with pytest.raises(AssertionError):
        assert start(tally(EDITED)).run("add", 0) == 5


def as_stored_by_an_older_release(directory: Path) -> None:
    (directory / CLASS_FILE).unlink()
    identity = read_identity(directory)
    assert identity is not None
    assert identity.founding is not None
    founding = msgspec.structs.replace(identity.founding, kept=False)
    rewrite_identity(directory, msgspec.structs.replace(identity, founding=founding))


@pytest.mark.usefixtures("unrecorded_results")
def test_node_from_an_older_release_saves_its_class_only_when_given_the_original_code(
    start: Start, tmp_path: Path
) -> None:
    directory = tmp_path / "node"
    start(tally(SCRIPT)).run("add", 5)
    start(tally(SCRIPT)).node.stop()
    as_stored_by_an_older_release(directory)
    assert start(tally(EDITED)).run("add", 0) == 500, "the old code is gone"
    assert not (directory / CLASS_FILE).exists(), "the user may have it still"
    assert start(tally(SCRIPT)).run("add", 0) == 5
    identity = read_identity(directory)
    assert identity is not None
    assert identity.founding is not None
    assert identity.founding.kept
    node = start(tally(EDITED))
    assert node.run("add", 0) == 5
    node.upgrade(tally(EDITED))
    assert (directory / INITIAL_CLASS_FILE).exists()
    assert start(tally(EDITED)).run("add", 1) == 105


def module_of(alone: Alone) -> str:
    assert alone.node.lifecycle.machine is not None
    doc: str = alone.node.lifecycle.machine.cls.put.__globals__["__doc__"]  # type: ignore[attr-defined]
    return doc


def test_keyvalue_store_from_an_older_release_keeps_its_old_code_until_upgraded(start: Start, tmp_path: Path) -> None:
    start(KeyValue).run("put", "a", 1)
    start(KeyValue).node.stop()
    as_stored_by_an_older_release(tmp_path / "node")
    for result in (2, 3):
        node = start(KeyValue)
        assert node.run("increment", "a") == result
        assert "it never changes" in module_of(node)
    node.upgrade(KeyValue)
    assert node.run("increment", "a") == 4
    assert "it never changes" not in module_of(node)


def test_cycle_collector_waits_from_the_copy_to_the_end_of_the_dry_run(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It skips its ticks while user code runs. A tick in between could not fork, and would move the leadership."""
    alone = start(tally(SCRIPT))
    alone.run("add", 1)
    is_waiting: list[bool] = []
    monkeypatch.setattr(alone.node, "_check_memory_for_upgrade", lambda _: is_waiting.append(is_user_code_running()))
    assert alone.upgrade(tally(EDITED)) == 1
    assert is_waiting[-1], "the last check is between the copy and the dry run"
