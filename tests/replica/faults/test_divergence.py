"""Replicas compare their states.

One that differs is found, stops serving, and is rebuilt. Its wrong state does not spread.
"""

import dataclasses
import random
from typing import Any

import cloudpickle
import pytest

from rayraft.lab.simulation.plan import random_plan
from rayraft.lab.simulation.run import Simulation
from rayraft.machine.checks.determinism import Evidence, find_first_divergence
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.wire.requests import Consistency, Status
from rayraft.raft.types import AnyMessage, StateDigest
from rayraft.replica import Replica
from rayraft.replica.faults.divergence import Verdict
from rayraft.replica.faults.divergence_check import DIGEST_WAIT_ELECTION_TIMEOUTS
from tests.replica.dice import Dice
from tests.replica.support import (
    Caller,
    Group,
    ask,
    compare,
    corrupt,
    data_of,
    healthy,
    no_snapshots,
    result_of,
    status_of,
    write,
)
from tests.seeded import run_each
from tests.soak import Seeds


def stale_read(replica: Replica, *args: Any) -> list[bytes]:
    return ask(replica, "get", *args, reads=Consistency.STALE, max_age=1e9)


# --- nothing is wrong -------------------------------------------------------------------------------------------------


def test_healthy_group_compares_digests_and_reports_no_divergence() -> None:
    group = Group(digest_entries=5)
    caller = Caller(group, group.elect())
    for _ in range(5):
        write(group, caller, 6)
        group.rest()
    for replica in group.replicas.values():
        assert replica.counters.digests >= 3
        assert replica.status().checked >= 20
        assert replica.status().divergence is None


def test_log_entry_requesting_a_state_digest_does_not_itself_trigger_another_digest() -> None:
    group = Group(digest_entries=1)
    write(group, Caller(group, group.elect()), 3)
    for _ in range(50):
        group.step()
    last = group.elect().status().last_index
    for _ in range(200):
        group.step()
    assert group.elect().status().last_index == last
    assert last < 20


def test_single_node_group_verifies_its_digest_and_takes_snapshots() -> None:
    group = Group(digest_entries=1, voters=(1,), snapshot_entries=5)
    write(group, Caller(group, group.elect()), 20)
    assert group[1].status().checked > 0
    assert group[1].status().snapshot > 0


def test_disabled_digests_are_never_computed_and_snapshots_still_work() -> None:
    group = Group(digest_entries=0, snapshot_entries=10)
    write(group, Caller(group, group.elect()), 30)
    assert all(replica.counters.digests == 0 for replica in group.replicas.values())
    assert all(replica.status().snapshot > 0 for replica in group.replicas.values())


@pytest.mark.long
def test_simulated_faults_cause_no_false_divergence(seeds: Seeds) -> None:
    run_each(check_simulated, seeds(8, soak=50))


def check_simulated(seed: int) -> None:
    plan = dataclasses.replace(random_plan(seed, None, 10.0), digest_entries=3)
    simulation = Simulation(plan)
    simulation.run()  # a divergence breaks an invariant

    def has_compared() -> bool:
        return any(
            node.replica.checks.divergence_check.verified_index
            for node in simulation.world.nodes.values()
            if node.replica
        )

    if not has_compared():  # the run may have ended while the leader was waiting for a digest
        scheduler = simulation.scheduler
        scheduler.run_until(scheduler.now + DIGEST_WAIT_ELECTION_TIMEOUTS * plan.election_timeout)
    assert has_compared() or simulation.world.invariants.highest_commit_index < 10


def test_comparison_that_is_pending_when_a_simulated_run_ends_is_completed() -> None:
    check_simulated(1799042241)


def test_lost_digest_reports_are_resent() -> None:
    group = Group(digest_entries=1000)
    write(group, Caller(group, group.elect()), 3)
    lost: list[AnyMessage] = []

    def lose(message: AnyMessage) -> bool:
        if isinstance(message, StateDigest) and len(lost) < 6:
            lost.append(message)
            return True
        return False

    group.lose = lose
    compare(group)
    assert len(lost) == 6
    group.until(lambda: all(replica.status().checked for replica in group.replicas.values()))


def test_new_leader_completes_a_pending_digest_comparison() -> None:
    group = Group(digest_entries=1000)
    caller = Caller(group, group.elect())
    write(group, caller, 3)
    group.lose = lambda message: isinstance(message, StateDigest)
    first = group.elect()
    mark = first.raft.propose_digest()
    group.until(
        lambda: all(replica.checks.divergence_check.latest_digest_index == mark for replica in group.replicas.values())
    )
    group.cut = {first.raft.id}
    group.lose = lambda message: False
    second = group.elect()
    group.until(lambda: second.status().checked == mark)
    group.cut = set()
    group.until(lambda: first.status().checked == mark)


def test_digest_comparison_completes_without_an_unresponsive_node() -> None:
    group = Group(digest_entries=1000)
    write(group, Caller(group, group.elect()), 3)
    silent = group.followers()[0].raft.id
    group.lose = lambda message: isinstance(message, StateDigest) and message.src == silent
    compare(group)
    assert group.elect().status().checked > 0


# --- one differs ------------------------------------------------------------------------------------------------------


def check_a_follower_is_found_and_rebuilt(**settings: Any) -> Group:
    group = Group(digest_entries=1000, **settings)
    caller = Caller(group, group.elect())
    write(group, caller, 5)
    wrong = group.followers()[0]
    corrupt(group, wrong.raft.id)
    group.lose = no_snapshots  # to leave time to look at it
    compare(group)
    group.until(lambda: wrong.halted, seconds=5)
    found = wrong.status().divergence
    assert found is not None
    assert found.nodes == (wrong.raft.id,)
    assert found.by_majority
    assert str(wrong.raft.id) in str(found)
    refused = stale_read(wrong, "k0")
    group.step()
    assert status_of(refused) is Status.FAILED
    write(group, caller, 5, "later")  # its log is right, so the group goes on with it
    others = {wrong.raft.id, group.elect().raft.id}
    group.cut = {node for node in (1, 2, 3) if node not in others}
    write(group, caller, 5, "quorum")
    group.cut = set()
    group.lose = lambda message: False
    group.until(lambda: healthy(group))
    assert wrong.counters.rebuilt == 1
    served = stale_read(wrong, "k0")
    group.step()
    assert result_of(served) == 0
    compare(group)
    group.until(lambda: wrong.status().divergence is not None and wrong.status().divergence.over)
    assert all(replica.status().checked > found.index for replica in group.replicas.values())
    return group


def test_diverged_follower_is_detected_and_rebuilt() -> None:
    check_a_follower_is_found_and_rebuilt()


def check_it_is_caught_up_in_steps() -> None:
    check_a_follower_is_found_and_rebuilt(chunk_bytes=60, max_apply_bytes=1)


def test_diverged_follower_is_rebuilt_with_small_chunks_and_apply_batches() -> None:
    check_it_is_caught_up_in_steps()


def test_divergence_stays_unresolved_while_the_diverged_node_is_unreachable() -> None:
    group = Group(digest_entries=0)
    write(group, Caller(group, group.elect()), 5)
    wrong = group.followers()[0].raft.id
    corrupt(group, wrong)
    group.lose = no_snapshots
    compare(group)
    leader = group.elect()
    group.until(lambda: leader.status().divergence is not None)
    group.cut = {wrong}
    compare(group)
    found = leader.status().divergence
    assert found is not None
    assert not found.over


def test_every_node_reports_the_same_diverged_node() -> None:
    group = check_a_follower_is_found_and_rebuilt()
    found = [replica.status().divergence for replica in group.replicas.values()]
    assert len({(item.index, item.nodes) for item in found if item is not None}) == 1
    assert None not in found


def check_a_leader_is_found() -> None:
    group = Group(digest_entries=1000)
    caller = Caller(group, group.elect())
    write(group, caller, 5)
    wrong = group.elect()
    corrupt(group, wrong.raft.id)
    waiting = []
    group.lose = no_snapshots
    wrong.raft.propose_digest()
    group.until(lambda: wrong.halted, seconds=5)
    for read in (ask(wrong, "get", "k0"), stale_read(wrong, "k0")):
        waiting.append(read)
    waiting.append(caller.submit(wrong, "put", "k9", 9))
    group.until(lambda: all(waiting))
    assert all(status_of(answers) is not Status.OK for answers in waiting)
    assert not wrong.status().serves
    leader = group.elect()
    assert leader is not wrong
    assert result_of(caller_repeats(group, caller, leader)) is None
    group.lose = lambda message: False
    group.until(lambda: healthy(group))
    assert data_of(wrong)["k0"] == 0


def caller_repeats(group: Group, caller: Caller, leader: Replica) -> list[bytes]:
    answers = caller.repeat(leader, caller.number)
    group.until(lambda: answers)
    return answers


def test_diverged_leader_steps_down_and_is_rebuilt() -> None:
    check_a_leader_is_found()


def test_diverged_node_with_the_only_complete_log_replicates_it_to_a_healthy_node() -> None:
    group = Group(digest_entries=1000)
    caller = Caller(group, group.elect())
    write(group, caller, 5)
    wrong = group.elect()
    corrupt(group, wrong.raft.id)
    wrong.raft.propose_digest()
    group.lose = no_snapshots
    group.until(lambda: wrong.halted and not wrong.raft.is_leader and group.elect())
    leader = group.elect()
    behind = next(r for r in group.replicas.values() if r is not leader and r is not wrong)
    group.cut = {behind.raft.id}
    write(group, caller, 3, "only two have it")
    group.kill(leader.raft.id)
    group.cut = set()
    group.until(lambda: behind.status().serves)  # the wrong node had to lead first, because only it had the whole log
    assert result_of(run(group, behind, "only two have it2")) == 2
    group.lose = lambda message: False
    group.until(lambda: healthy(group))
    assert data_of(wrong)["k0"] == 0


def run(group: Group, replica: Replica, key: str) -> list[bytes]:
    answers = ask(replica, "get", key)
    group.until(lambda: answers)
    return answers


def test_two_diverged_nodes_of_five_are_rebuilt_under_a_healthy_leader() -> None:
    group = Group(digest_entries=1000, voters=(1, 2, 3, 4, 5))
    caller = Caller(group, group.elect())
    write(group, caller, 5)
    wrong, other = group.elect(), group.followers()[0]
    corrupt(group, wrong.raft.id, value="one")
    corrupt(group, other.raft.id, value="two")
    group.lose = no_snapshots
    wrong.raft.propose_digest()
    group.until(lambda: wrong.halted and other.halted)
    assert group.elect() not in (wrong, other)
    found = group.elect().status().divergence
    assert found is not None
    assert found.nodes == tuple(sorted((wrong.raft.id, other.raft.id)))
    group.lose = lambda message: False
    group.until(lambda: healthy(group))
    assert {data_of(replica)["k0"] for replica in group.replicas.values()} == {0}


def test_diverged_node_is_rebuilt_while_the_third_node_is_down() -> None:
    group = Group(digest_entries=1000)
    write(group, Caller(group, group.elect()), 5)
    wrong, third = group.followers()
    corrupt(group, wrong.raft.id)
    group.lose = no_snapshots
    compare(group)
    group.until(lambda: wrong.halted)
    group.kill(third.raft.id)
    group.lose = lambda message: False
    group.until(lambda: wrong.counters.rebuilt == 1 and healthy(group))
    assert data_of(wrong)["k0"] == 0


def check_random_scenario(seed: int) -> None:
    """One node at a time may be wrong, while nodes die, are cut off and take snapshots.

    In the end all must be right.
    """
    rng = random.Random(seed)
    group = Group(digest_entries=rng.choice((5, 15, 1000)), snapshot_trailing=rng.choice((0, 3)), chunk_bytes=200)
    caller = Caller(group, group.elect())
    write(group, caller, 1)
    group.until(lambda: all("k0" in data_of(replica) for replica in group.replicas.values()))
    for turn in range(rng.randrange(10, 40)):
        up, node = sorted(group.replicas), rng.choice((1, 2, 3))
        kind = rng.choice(("corrupt", "kill", "cut", "save", "compare", "write", "write", "write"))
        calm = len(up) == 3 and not group.cut
        if kind == "corrupt" and calm and healthy(group):
            corrupt(group, node, value=f"wrong {turn}")
        elif kind == "kill" and calm:
            group.kill(node)
        elif kind == "cut" and calm:
            group.cut = {node}
        elif kind == "save":
            group[rng.choice(up)].snapshots.compaction.begin_snapshot()
        elif kind == "compare":
            group.elect().raft.propose_digest()
        elif kind == "write":
            write(group, caller, rng.randrange(1, 8), f"{turn}-")
        if not calm and rng.random() < 0.4:
            group.cut = set()
            for gone in {1, 2, 3} - set(group.replicas):
                group.start(gone)
        for _ in range(rng.choice((0, 3, 30))):
            group.step()
    group.cut = set()
    for gone in {1, 2, 3} - set(group.replicas):
        group.start(gone)
    group.until(lambda: len({replica.raft.log.applied for replica in group.replicas.values()}) == 1)
    compare(group)
    group.until(lambda: healthy(group), seconds=60)
    assert {data_of(replica)["k0"] for replica in group.replicas.values()} == {0}


@pytest.mark.long
def test_replicas_converge_after_random_corruption_crashes_and_partitions(seeds: Seeds) -> None:
    run_each(check_random_scenario, seeds(30, soak=200))


# --- restarts, snapshots ----------------------------------------------------------------------------------------------


def test_diverged_node_restarted_during_its_rebuild_recovers() -> None:
    group = Group(digest_entries=1000)
    write(group, Caller(group, group.elect()), 5)
    wrong = group.followers()[0].raft.id
    corrupt(group, wrong)
    group.lose = no_snapshots
    compare(group)
    group.until(lambda: group[wrong].halted)
    group.kill(wrong)
    group.start(wrong)
    group.until(lambda: healthy(group))
    assert data_of(group[wrong])["k0"] == 0


def test_node_that_diverges_again_on_replay_is_detected_and_rebuilt() -> None:
    group = Group(Dice, digest_entries=1000)
    caller = Caller(group, group.elect())
    caller.run(group.elect(), "keep", 1)
    for replica in group.replicas.values():
        replica.snapshots.compaction.begin_snapshot()
    group.elect().raft.propose_digest()
    group.until(lambda: all(replica.status().snapshot for replica in group.replicas.values()))
    caller.run(group.elect(), "roll", 10**9)
    group.until(lambda: len({replica.raft.log.applied for replica in group.replicas.values()}) == 1)
    first, *rest = group.replicas.values()
    for replica in rest:  # two agree, as if by chance
        replica.machine.machine._object.seen[:] = [1, 7]  # type: ignore[attr-defined]
    wrong = first.raft.id
    group.lose = no_snapshots
    compare(group)
    group.until(lambda: group[wrong].halted)
    group.kill(wrong)
    group.start(wrong)
    group.until(lambda: group[wrong].halted)
    group.lose = lambda message: False
    group.until(lambda: healthy(group))
    assert group[wrong].machine.machine._object.seen == [1, 7]  # type: ignore[attr-defined]
    recorded = group.logs[wrong].snapshot().index
    group.kill(wrong)
    group.start(wrong)  # and what it has on its disk now is right
    assert recorded > 0
    group.until(lambda: healthy(group))
    assert group[wrong].machine.machine._object.seen == [1, 7]  # type: ignore[attr-defined]


def check_a_wrong_snapshot_does_not_spread() -> None:
    group = Group(digest_entries=1000, snapshot_trailing=0, election_timeout=1.0)
    caller = Caller(group, group.elect())
    write(group, caller, 5)
    wrong = group.elect()
    behind, third = group.followers()
    group.lose = lambda message: isinstance(message, StateDigest) and message.src == third.raft.id
    group.cut = {behind.raft.id}
    write(group, caller, 5, "without it")
    corrupt(group, wrong.raft.id)
    wrong.snapshots.compaction.begin_snapshot()
    for _ in range(50):
        group.step()  # it is saved, but not confirmed by the others yet
    group.cut = set()
    group.until(lambda: "without it4" in data_of(behind))
    assert data_of(behind)["k0"] == 0
    group.lose = lambda message: False
    group.until(lambda: wrong.counters.rebuilt == 1 and healthy(group))
    assert all(data_of(replica)["k0"] == 0 for replica in group.replicas.values())
    for node in list(group.replicas):  # nor is it on any disk
        group.kill(node)
        group.start(node)
    group.until(lambda: group.leader_among({1, 2, 3}) and healthy(group))
    assert all(data_of(replica)["k0"] == 0 for replica in group.replicas.values())


def test_snapshot_of_a_diverged_leader_does_not_reach_followers() -> None:
    check_a_wrong_snapshot_does_not_spread()


def test_log_is_compacted_only_after_the_snapshot_digest_is_verified() -> None:
    group = Group(digest_entries=1000, snapshot_trailing=0)
    write(group, Caller(group, group.elect()), 5)
    group.lose = lambda message: isinstance(message, StateDigest)
    leader = group.elect()
    leader.snapshots.compaction.begin_snapshot()
    for _ in range(20):
        group.step()
    assert leader.status().snapshot == 0
    assert leader.status().first_index == 1
    group.lose = lambda message: False
    group.until(lambda: leader.status().snapshot > 0)
    assert leader.status().first_index > 1


def test_snapshot_for_rebuilding_a_peer_is_the_newest_one_not_an_older_unverified_one() -> None:
    """It is saved already, and its saver not asked yet, when a node wants the earlier one."""
    group = Group(digest_entries=1000)
    caller = Caller(group, group.elect())
    group.lose = lambda message: isinstance(message, StateDigest)
    leader = group.elect()
    for _ in range(2):
        waiting = leader.snapshots.compaction.unverified_snapshot_index
        write(group, caller, 5)
        leader.snapshots.compaction.request_snapshot()
        leader.snapshots.compaction.compact_if_due()
        leader.snapshots.compaction.record_snapshot_for_halted_peer(waiting)
        group.until(
            lambda: (
                leader.checks.divergence_check.last_decided_index
                >= leader.snapshots.compaction.unverified_snapshot_index
                > 0
            )
        )
    leader.snapshots.compaction.record_snapshot_for_halted_peer(waiting + 1)
    assert leader.recorded_snapshot.index > waiting
    group.snapshots[leader.raft.id].load(leader.recorded_snapshot)


def test_snapshot_with_an_unverified_digest_delays_log_compaction_only_until_the_next_one() -> None:
    group = Group(digest_entries=1000, snapshot_entries=20, snapshot_trailing=0)
    leader = group.elect()
    group.lose = lambda message: isinstance(message, StateDigest)
    caller = Caller(group, leader)
    write(group, caller, 20)  # the leader has saved its state once
    assert leader.status().snapshot == 0
    write(group, caller, 25)
    assert leader.status().snapshot > 0


# --- nobody knows who is right ----------------------------------------------------------------------------------------


def test_divergence_without_a_majority_is_reported_but_halts_no_node() -> None:
    group = Group(digest_entries=1000)
    caller = Caller(group, group.elect())
    write(group, caller, 5)
    corrupt(group, 1, value="one")
    corrupt(group, 2, value="two")
    compare(group)
    group.until(lambda: all(replica.status().divergence for replica in group.replicas.values()))
    for replica in group.replicas.values():
        found = replica.status().divergence
        assert found is not None
        assert (found.nodes, found.by_majority) == ((1, 2, 3), False)
        assert not replica.halted
    write(group, caller, 5, "later")


def test_correct_node_is_rebuilt_when_a_majority_shares_a_wrong_state() -> None:
    """The majority decides. That makes all replicas equal again, though not right."""
    group = Group(digest_entries=1000)
    write(group, Caller(group, group.elect()), 5)
    corrupt(group, 1, 2)
    compare(group)
    group.until(lambda: group[3].counters.rebuilt == 1 and healthy(group))
    assert {data_of(replica)["k0"] for replica in group.replicas.values()} == {"wrong"}


def test_witness_cannot_break_the_tie_when_the_states_of_two_data_nodes_differ() -> None:
    group = Group(digest_entries=1000, witnesses=(3,), snapshot_entries=40)
    caller = Caller(group, group.elect())
    write(group, caller, 5)
    compare(group)
    group.until(lambda: group[1].status().checked and group[2].status().checked)
    assert group[3].counters.digests == 0
    corrupt(group, 1)
    compare(group)
    group.until(lambda: group[1].status().divergence and group[2].status().divergence)
    found = group[1].status().divergence
    assert found is not None
    assert (found.nodes, found.by_majority) == ((1, 2), False)
    assert group[3].status().divergence is None
    write(group, caller, 90, "later")
    assert group[1].status().snapshot > 0  # the log must still be cut


@pytest.mark.parametrize(
    ("voters", "digests", "agreed", "suspects"),
    [
        ((1, 2, 3), {1: b"a", 2: b"a", 3: b"b"}, b"a", (3,)),
        ((1, 2, 3), {1: b"a", 2: b"b", 3: b"c"}, None, (1, 2, 3)),
        ((1, 2, 3), {1: b"a", 2: b"a"}, b"a", ()),
        ((1, 2, 3), {1: b"a"}, None, ()),
        ((1, 2, 3, 4, 5), {1: b"a", 2: b"a", 3: b"b"}, None, (3,)),
        ((1, 2), {1: b"a", 2: b"b"}, None, (1, 2)),
        ((1, 2, 3), {1: b"a", 2: b"a", 4: b"b"}, b"a", (4,)),  # a learner does not decide, and is named
        ((1, 2, 3), {1: b"a", 4: b"b", 5: b"b"}, None, (1,)),
        ((1, 2, 3), {}, None, ()),
    ],
)
def test_nodes_whose_state_digest_differs_from_the_majority_are_suspected_of_divergence(
    voters: tuple[int, ...], digests: dict[int, bytes], agreed: bytes | None, suspects: tuple[int, ...]
) -> None:
    verdict = Verdict(1, voters, digests)
    assert verdict.majority_digest() == agreed
    assert verdict.suspects() == suspects


# --- which command it was ---------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize(("method", "args"), [("roll", (10**9,)), ("stamp", ()), ("address", ())])
def test_log_replay_identifies_the_nondeterministic_command(method: str, args: tuple[Any, ...]) -> None:
    group = Group(Dice, digest_entries=1000)
    evidence: list[Evidence] = []
    for replica in group.replicas.values():
        replica.checks.divergence_check._on_divergence = evidence.append
    caller = Caller(group, group.elect())
    for number in range(20):
        caller.run(group.elect(), "keep", number)
    group.elect().snapshots.compaction.begin_snapshot()
    group.until(lambda: group.elect().status().snapshot)
    caller.run(group.elect(), "keep", 0)
    caller.run(group.elect(), method, *args)
    at = group.elect().raft.log.applied
    caller.run(group.elect(), "keep", 0)
    compare(group)
    group.until(lambda: evidence)
    assert evidence[0].snapshot
    found = find_first_divergence(cloudpickle.dumps((Dice, (), {})), evidence[0])
    assert found is not None
    assert found.call == f"{method}({', '.join(map(repr, args))})"
    assert found.index == at
    leader = group.elect()
    leader.checks.divergence_check.record_cause(str(found))
    assert f"{method}(" in str(leader.status().divergence)


def test_no_command_is_blamed_when_replay_is_deterministic() -> None:
    group = Group(digest_entries=1000)
    write(group, Caller(group, group.elect()), 5)
    wrong = group.followers()[0]
    evidence: list[Evidence] = []
    wrong.checks.divergence_check._on_divergence = evidence.append
    corrupt(group, wrong.raft.id)
    compare(group)
    group.until(lambda: evidence)
    assert find_first_divergence(cloudpickle.dumps((KeyValue, (), {})), evidence[0]) is None
