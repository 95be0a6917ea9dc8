"""Nodes with real disks and links, but no host watermark, so that only their peers can expose an old disk."""

import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from rayraft.errors import BadConfiguration, LostDisk
from rayraft.machine.calls import decode_node_error, encode_call
from rayraft.machine.wire.requests import Status, encode_request
from rayraft.raft.types import NodeId, RequestVote
from rayraft.ray.process.loop import RaftLoop
from rayraft.ray.wire import encode_messages
from rayraft.storage.recovery import plan_recovery, recover
from tests.ray.loops import Loops
from tests.support import until


class Group(Loops):
    def directory(self, node: NodeId) -> Path:
        return self._directory / f"node-{node}"

    def take_image(self, node: NodeId) -> None:
        self.loops[node].run(lambda _: shutil.copytree(self.directory(node), self._directory / f"image-{node}"))

    def attach(self, node: NodeId, disk: str) -> None:
        """Swap the directory of a stopped node for its ``image``, or for the ``original`` that this replaced."""
        self.directory(node).rename(self._directory / f"{'original' if disk == 'image' else 'image'}-{node}")
        (self._directory / f"{disk}-{node}").rename(self.directory(node))

    def write(self, leader: RaftLoop, *followers: NodeId) -> None:
        """Commit an entry, and wait until the leader has the acknowledgments of ``followers``."""
        index = leader.run(lambda replica: replica.raft.propose_digest())
        until(lambda: leader.run(lambda replica: all(replica.raft.progress[n].match >= index for n in followers)))


@pytest.fixture
def group(tmp_path: Path) -> Iterator[Group]:
    group = Group(tmp_path, nodes=3)
    yield group
    group.close()


def roles(group: Group) -> tuple[NodeId, NodeId, NodeId]:
    """Return the leader and its followers, once they all have its first entries."""
    leader = group.put("order", "open").view.leader
    first, second = (node for node in group.voters if node != leader)
    group.write(group.loops[leader], first, second)
    return leader, first, second


@pytest.mark.long
@pytest.mark.parametrize("links", [True, False])
def test_rolled_back_follower_is_rejected_until_its_current_disk_returns(links: bool, tmp_path: Path) -> None:
    group = Group(tmp_path, nodes=3, links=links)
    leader = group.leader()
    until(lambda: leader.run(lambda replica: replica.raft.serves))
    node = next(node for node in group.voters if node != leader.view.leader)
    group.take_image(node)
    group.write(leader, node)
    group.loops[node].stop()
    group.attach(node, "image")
    stale = group.restart(node)
    with pytest.raises(LostDisk, match=f"old copy of node {node}'s disk"):
        raise group.wait_for_exit()
    assert not stale.guard.is_active
    stale._replica.close()  # as the exit of its process would
    with pytest.raises(LostDisk, match="old copy"):  # even if no peer is left to say so
        group.restart(node)
    group.attach(node, "original")
    current = group.restart(node)
    until(lambda: current.guard.is_active and current.view.leader)
    group.close()


def test_up_to_date_node_stops_serving_when_a_majority_is_rolled_back(group: Group) -> None:
    leader, *followers = roles(group)
    for node in followers:
        group.take_image(node)
    group.write(group.loops[leader], *followers)
    for node in followers:
        group.loops[node].stop()
        group.attach(node, "image")
    for node in followers:
        group.restart(node)
        assert isinstance(group.wait_for_exit(), LostDisk)
        group.loops[node]._replica.close()
    survivor = group.loops[leader]
    until(lambda: survivor.guard.error)
    answer = survivor.request("submit", encode_request(1, 1, 0, [encode_call("put", ("a", 1), {})]))
    assert answer[0] == Status.FAILED
    assert (
        f"`rayraft recover` on all directories, including {group.directory(leader)}" in decode_node_error(answer[1:])[0]
    )
    survivor.stop()
    plan = plan_recovery([group.directory(node) for node in group.voters])
    assert (plan.configuration.voters, plan.lost_voters) == ((leader,), followers)


@pytest.mark.long
def test_conflicting_histories_stop_the_group_until_an_operator_picks_one(group: Group) -> None:
    leader, behind, rolled_back = roles(group)
    group.take_image(rolled_back)
    group.loops[behind].stop()
    group.write(group.loops[leader], rolled_back)
    group.close()
    group.attach(rolled_back, "image")
    for node in (behind, rolled_back):
        group.restart(node)
    group.put("order", "cancelled")  # nobody who knows better is reachable
    directories = [group.directory(node) for node in group.voters]
    group.restart(leader)
    until(lambda: all("two histories" in str(loop.guard.error) for loop in group.loops.values()))
    assert "two histories" in str(group.restart(behind).guard.error)
    group.close()
    with pytest.raises(BadConfiguration, match="Specify only the directory with the history to keep"):
        plan_recovery(directories)
    recover(plan_recovery([group.directory(leader)]))
    assert group.restart(leader).guard.error is None


def test_handshake_and_vote_request_from_a_node_of_another_group_are_ignored(group: Group) -> None:
    _, first, second = roles(group)
    target, sender = group.loops[first], group.loops[second]
    assert sender.offer is not None
    assert target.on_greeting(second, replace(sender.offer, cluster_id="staging")) is None
    request = RequestVote(99, second, first, 10_000, 98, transfer=True)

    def stamped_by_staging(_: object) -> bytes:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sender.guard, "_cluster_id", "staging")
            return encode_messages([sender.guard._report_message(first, wants_answer=True), request])

    target.deliver(sender.run(stamped_by_staging))
    assert target.run(lambda replica: replica.raft.term) < request.term
