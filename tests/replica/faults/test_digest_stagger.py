"""A node does no work while it is copied for a digest. So the nodes take turns, and a majority goes on."""

from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.raft.quorum import UNBOUNDED_INDEX, majority
from rayraft.raft.types import Configuration, NodeId
from rayraft.replica import Replica
from rayraft.replica.faults.divergence_check import DIGEST_STAGGER_SECONDS, FAR_BEHIND_ENTRIES
from tests.replica.support import Caller, Group, ask, compare, healthy, result_of, write

FIVE = (1, 2, 3, 4, 5)


def digesting(group: Group) -> list[tuple[float, NodeId]]:
    """Return a list that gets the time and the node of each digest that begins."""
    begun = []
    for node, replica in group.replicas.items():
        digester = replica.checks.divergence_check.digester

        def start(digest: Callable[[], bytes], pause: Any, node: NodeId = node, really: Any = digester.start) -> None:
            begun.append((group.now, node))
            really(digest, pause)

        vars(digester)["start"] = start
    return begun


def one_waits(**settings: Any) -> tuple[Group, Caller, Replica]:
    """Return a group in which the leader has had its turn at a new mark, and the node whose turn comes last."""
    group = Group(digest_entries=1000, **settings)
    caller = Caller(group, group.elect())
    write(group, caller, 3)
    mark = group.elect().raft.propose_digest()
    group.until(
        lambda: all(replica.checks.divergence_check.latest_digest_index == mark for replica in group.replicas.values())
    )
    last = max(
        group.replicas.values(), key=lambda replica: replica.checks.divergence_check._comparison.digest_start_at or 0.0
    )
    assert last.checks.divergence_check._comparison.digest_start_at is not None
    assert last.checks.divergence_check._comparison.digest_start_at > group.now
    return group, caller, last


@pytest.mark.parametrize("voters", [(1, 2, 3), FIVE])
def test_nodes_take_turns_computing_state_digests_so_a_majority_is_never_paused(voters: tuple[NodeId, ...]) -> None:
    check_turns(voters)


def check_turns(voters: tuple[NodeId, ...] = FIVE) -> None:
    group = Group(digest_entries=1000, voters=voters)
    write(group, Caller(group, group.elect()), 3)
    leader, begun = group.elect().raft.id, digesting(group)
    compare(group)
    group.rest()
    assert sorted(node for _, node in begun) == list(voters)
    assert min(begun)[1] == leader
    assert max(Counter(moment for moment, _ in begun).values()) == len(voters) - majority(len(voters))
    moments = sorted({moment for moment, _ in begun})
    assert all(later - earlier > DIGEST_STAGGER_SECONDS / 2 for earlier, later in pairwise(moments))
    assert healthy(group)


def test_both_data_nodes_compute_a_digest_with_or_without_a_witness() -> None:
    for voters, witnesses in (((1, 2, 3), (3,)), ((1, 2), ())):
        group = Group(digest_entries=1000, voters=voters, witnesses=witnesses)
        write(group, Caller(group, group.elect()), 3)
        begun = digesting(group)
        compare(group)
        assert sorted(node for _, node in begun) == [1, 2]


@pytest.mark.parametrize(
    ("configuration", "places"),
    [
        (Configuration(voters=(1, 2, 3)), {1: 0, 2: 1, 3: 2}),
        (Configuration(voters=(1, 2, 3), witnesses=(2,)), {3: 1}),
        (Configuration(voters=(1, 2, 3), learners=(4,)), {2: 1, 3: 2, 4: 1}),
        (Configuration(voters=(1, 2)), {2: 1}),
        (Configuration(voters=(1, 2, 3, 4)), {2: 1, 3: 2, 4: 3}),
        (Configuration(voters=FIVE), {2: 1, 3: 1, 4: 2, 5: 2}),
        (Configuration(voters=(1, 2, 3), outgoing=(1, 4, 5, 6, 7)), {2: 1, 3: 2, 4: 3, 5: 4, 6: 5, 7: 6}),
        (Configuration(), {2: 0}),  # it does not know the voters yet
    ],
)
def test_digest_order_leaves_a_majority_running_in_every_configuration(
    configuration: Configuration, places: dict[NodeId, int]
) -> None:
    group = Group(digest_entries=1000)
    group.elect()
    check = group[2].checks.divergence_check
    raft = SimpleNamespace(id=2, leader=1, configuration=configuration, log=group[2].raft.log)
    vars(check)["_raft"] = raft
    for raft.id, place in places.items():
        assert check._digest_start_position() == place


def check_commits_go_on() -> None:
    group, caller, node = one_waits()
    mark = node.checks.divergence_check.latest_digest_index
    write(group, caller, 5, "behind")
    assert node.raft.log.commit > mark
    assert node.raft.log.applied == mark
    group.cut = {other.raft.id for other in group.followers()} - {node.raft.id}  # its acknowledgement is needed
    write(group, caller, 1, "needed")
    group.cut = set()
    group.until(lambda: node.raft.log.applied > mark)
    group.until(lambda: healthy(group) and all(replica.status().checked == mark for replica in group.replicas.values()))


def test_node_waiting_to_compute_a_digest_acks_entries_but_applies_none() -> None:
    check_commits_go_on()


def check_a_new_leader_does_not_wait() -> None:
    group, _, node = one_waits(election_timeout=0.1, heartbeat_interval=0.02)
    node.checks.divergence_check._comparison.digest_start_at = group.now + 1000.0
    node.raft.report_down(group.elect().raft.id, node.raft.now)
    group.cut = {group.elect().raft.id}
    group.elect(node.raft.id)
    assert node.raft.apply_limit == UNBOUNDED_INDEX
    answers = ask(node, "get", "k0")
    group.until(lambda: answers)
    assert result_of(answers) == 0


def test_newly_elected_leader_stops_waiting_for_its_turn_to_compute_a_state_digest() -> None:
    check_a_new_leader_does_not_wait()


def check_a_snapshot_ends_the_turn() -> None:
    group, caller, node = one_waits(snapshot_entries=10, snapshot_trailing=0)
    node.checks.divergence_check._comparison.digest_start_at = group.now + 1000.0
    group.cut = {node.raft.id}
    for _ in range(8):
        write(group, caller, 10)
        group.rest()
    group.cut = set()
    group.until(lambda: node.counters.snapshots_installed)
    group.until(group.all_equal)


def test_installing_a_snapshot_cancels_a_delayed_digest() -> None:
    check_a_snapshot_ends_the_turn()


def check_nobody_waits_at_old_marks() -> None:
    group = Group(digest_entries=2 * FAR_BEHIND_ENTRIES)
    caller = Caller(group, group.elect())
    node = group.followers()[0].raft.id
    group.cut = {node}
    for _ in range(2):
        write(group, caller, 2 * FAR_BEHIND_ENTRIES)
        group.rest(2.0)
    assert group.elect().status().counters.digests >= 2
    write(group, caller, FAR_BEHIND_ENTRIES + FAR_BEHIND_ENTRIES // 2)
    group.cut = set()
    group.until(lambda: group[node].raft.log.commit > 5 * FAR_BEHIND_ENTRIES)
    back = group.now
    group.until(group.all_equal)
    assert group.now - back < DIGEST_STAGGER_SECONDS


def test_node_that_is_catching_up_does_not_wait_for_its_turn_to_compute_old_state_digests() -> None:
    check_nobody_waits_at_old_marks()
