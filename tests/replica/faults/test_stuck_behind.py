"""One node is stuck on an earlier poison command than the others, and the leader's snapshot covers that command."""

from rayraft.machine.wire.requests import Status
from rayraft.raft.repairs import Repair
from rayraft.raft.types import AnyMessage, AppendResponse
from rayraft.replica.administration import encode_admin_request
from tests.replica.fragile import POISON, FragileGroup
from tests.replica.support import Caller, is_transfer


def stuck_on_two_entries() -> tuple[FragileGroup, int]:
    """Return a group whose node 3 has not reached the entry that nodes 1 and 2 are stuck on, and that entry's index.

    Node 3 is able to apply that entry. Snapshot transfers are dropped.
    """
    group = FragileGroup(1, 2, snapshot_entries=1_000, digest_entries=0)
    group.lose = is_transfer
    group.cut = {3}  # so that another node leads
    caller = Caller(group, group.elect())
    group.cut = set()
    caller.run(group.elect(1, 2), "put", POISON, 1)
    group.until(lambda: group[3].stuck)
    for node in (1, 2):
        group[node].snapshots.compaction.request_snapshot()
    group.rest(2.0)
    group.healthy = {3}
    for node in (1, 2, 3):
        group[node].machine.machine.healthy = node == 3  # type: ignore[attr-defined]
    caller.submit(group.elect(1, 2), "put", POISON, 2)
    group.until(group.all_stuck)
    group.cut = {3}
    group.until(lambda: group[1].raft.is_leader or group[2].raft.is_leader)
    group.cut = set()
    group.rest(5.0)
    for replica in group.replicas.values():
        replica.snapshots.sender.stop_all()  # any that began before the leader was stuck
    stuck = group[1].stuck
    assert stuck is not None
    return group, stuck.index


def test_stuck_leader_sends_its_snapshot_to_a_node_stuck_on_an_earlier_entry() -> None:
    group, _ = stuck_on_two_entries()
    group.lose = lambda message: False
    group.until(lambda: not any(replica.halted for replica in group.replicas.values()))
    assert all(replica.machine.machine._object._data == {POISON: 2} for replica in group.replicas.values())  # type: ignore[attr-defined]


def test_rebuilt_node_does_not_apply_a_poison_command_while_its_skip_entry_is_uncommitted() -> None:
    group, index = stuck_on_two_entries()
    request = group.prepare(Repair(index, skipped=(0, 0)))
    leader = group.leader()
    assert leader is not None
    repair_index = leader.raft.log.last + 1

    def acknowledges_repair(message: AnyMessage) -> bool:
        return isinstance(message, AppendResponse) and message.index >= repair_index

    group.lose = acknowledges_repair
    leader.order(encode_admin_request(request), lambda answer: None)
    group.until(lambda: group[3].status().applied >= index - 1)
    group.step()
    assert group[3].raft.log.commit < repair_index <= group[3].raft.log.last
    assert group[3].stuck is not None
    assert group[3].stuck.index == index
    group.lose = lambda message: False
    group.until(lambda: not any(replica.halted for replica in group.replicas.values()))
    assert group[3].machine.machine._object._data == {POISON: 1}  # type: ignore[attr-defined]


def test_node_rebuilt_from_a_snapshot_does_not_apply_a_poison_command_that_is_on_hold() -> None:
    group, index = stuck_on_two_entries()
    request = group.prepare(Repair(index, skipped=(0, 0)))
    group.lose = lambda message: False
    group.until(lambda: group[3].status().applied >= index - 1)
    group.rest(5.0)
    assert f"(entry {index}) is held for a repair" in str(group[3].stuck)
    assert group.order(request) is Status.OK
    group.until(lambda: not any(replica.halted for replica in group.replicas.values()))
    assert group[3].machine.machine._object._data == {POISON: 1}  # type: ignore[attr-defined]
