"""A command kills the process of a node on a real disk. The next ones know the command, and go on without it."""

import os
import subprocess
import sys
from pathlib import Path

import cloudpickle
import pytest

import rayraft
from rayraft.errors import CommandFailed
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.wire.requests import Status, encode_open_session, encode_request
from rayraft.raft.ready import RaftConfig
from rayraft.raft.repairs import Repair
from rayraft.ray.process.service import NodeService
from rayraft.ray.spec import NodeSpec, NodeState
from rayraft.replica import ReplicaConfig
from rayraft.replica.administration import CommitRepair, PlaceHold, encode_admin_request
from rayraft.replica.applying import MAX_CRASHES_PER_ENTRY
from tests.support import until

pytestmark = pytest.mark.long

BROKEN = 139


class Pictures:
    @rayraft.command
    def shrink(self, picture: str) -> str:
        if picture == "broken.png":
            os._exit(BROKEN)  # as a segmentation fault in a C library does
        return picture


def node_at(directory: str) -> NodeService:
    config = ReplicaConfig(RaftConfig(node_id=1, election_timeout=0.3, heartbeat_interval=0.03))
    node = NodeService(NodeSpec("solo", 1, directory, cloudpickle.dumps((Pictures, (), {})), config))
    if node.report().state is NodeState.BLANK:
        node.format("c1", (1,))
        node.seal()
    node.campaign()
    return node


def opened(node: NodeService) -> int:
    """Open a session as soon as the node serves."""
    nonce = iter(range(1, 1_000))
    answer = until(lambda: (got := node.submit(encode_open_session(next(nonce), 0)))[0] == Status.OK and got)
    return int.from_bytes(answer[1:], "little")


def fall_over(directory: str) -> None:
    """Run in a process of its own. The first one is asked for the broken picture, the others find that in the log."""
    node = node_at(directory)
    session = opened(node)
    print(session, flush=True)
    calls = [encode_call("shrink", (picture,), {}) for picture in ("a.png", "broken.png", "b.png")]
    node.submit(encode_request(session, 1, 0, calls))


def test_command_that_repeatedly_crashes_a_node_halts_it_until_an_operator_skips_it(tmp_path: Path) -> None:
    program = f"from tests.disks.test_stuck import fall_over; fall_over({str(tmp_path / 'node-1')!r})"
    said = ""
    for _ in range(MAX_CRASHES_PER_ENTRY):
        ended = subprocess.run(
            [sys.executable, "-c", program],
            cwd=Path(__file__).parents[2],
            capture_output=True,
            text=True,
            check=False,
        )
        assert ended.returncode == BROKEN, ended.stderr
        said += ended.stdout
    session = int(said.split()[0])
    node = node_at(str(tmp_path / "node-1"))
    try:
        error = until(lambda: node.report().error)
        assert "shrink('broken.png')" in str(error)
        replica = node.report().replica
        assert replica is not None
        assert replica.stuck is not None
        assert replica.stuck.place == (0, 1)
        assert node.submit(encode_open_session(99, 0))[0] == Status.FAILED
        repair = Repair(replica.stuck.index, skipped=replica.stuck.place)
        assert node.order(encode_admin_request(PlaceHold(repair.index)))[0] == Status.OK
        held = node.report().replica
        assert held is not None
        assert node.order(encode_admin_request(CommitRepair(held.hold_index, repair)))[0] == Status.OK
        opened(node)
        answer = node.submit(encode_request(session, 1, 0, []))
        first, broken, last = map(_told, decode_results(answer[1:]))
        assert (first, last) == ("a.png", "b.png")
        assert "skipped by an operator" in broken
        assert node.report().error is None
    finally:
        node.stop()


def _told(result: object) -> str:
    try:
        return str(unwrap_result(result))
    except CommandFailed as error:
        return str(error)
